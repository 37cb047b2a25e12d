"""Every program, including Django, reaches the store through this client (docs/client.md). `aio` is for asyncio."""

from txstore.client.cluster import Cluster as Cluster
from txstore.client.locks.blocking import Lock as Lock
from txstore.client.statements import Rows as Rows
from txstore.client.transaction import Transaction as Transaction
