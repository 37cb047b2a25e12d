"""Every program, including Django, reaches the store through this client (docs/client.md). `aio` is for asyncio."""

from nodes.client.cluster import Cluster as Cluster
from nodes.client.locks.blocking import Lock as Lock
from nodes.client.statements import Rows as Rows
from nodes.client.transaction import Transaction as Transaction
