"""Every program reaches the store through this client (docs/reference/client.md). `aio` is for asyncio."""

from txstore.client.blocking import Cluster as Cluster
from txstore.client.blocking import Lock as Lock
from txstore.client.blocking import Transaction as Transaction
from txstore.client.statements import Rows as Rows
