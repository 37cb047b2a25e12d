"""Provides the API of `nodes.client` for asyncio."""

from nodes.client import session
from nodes.client.aio.cluster import Cluster as Cluster
from nodes.client.locks import renewed
from nodes.client.statements import Rows as Rows

Transaction = session.Interactive
Lock = renewed.Renewed
