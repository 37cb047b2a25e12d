"""Provides the API of `txstore.client` for asyncio."""

from txstore.client import session
from txstore.client.aio.cluster import Cluster as Cluster
from txstore.client.locks import renewed
from txstore.client.statements import Rows as Rows

Transaction = session.Interactive
Lock = renewed.Renewed
