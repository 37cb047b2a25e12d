"""Provides the Python client, through which programs reach the store (docs/reference/client.md).

This module exports the blocking form. The asyncio form is `AsyncCluster` in `aio.py`. Both get their calls from
`base.py`.
"""

from txstore.client.blocking import Cluster as Cluster
from txstore.client.blocking import Lock as Lock
from txstore.client.blocking import Transaction as Transaction
from txstore.client.statements import Rows as Rows
