"""Lists what the gateway provides to the code that runs statements, so that this code need not import the gateway."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque

from nodes.gateway.base.catalog import Catalog
from nodes.gateway.base.host import GatewayHost
from nodes.gateway.base.snapshots import SnapshotRegistry
from nodes.gateway.base.statistics import StatementStatistics
from nodes.gateway.dispatch.attempts import AttemptRegistry
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.dispatch.rpc import RpcClient
from nodes.gateway.execution.sequences import SequenceAllocator
from nodes.gateway.execution.spool import Spool
from nodes.gateway.execution.statements import StatementProcessor
from nodes.gateway.execution.table_cache import TableCache
from nodes.postgres.routines.code import Footprint
from txstore.protocol.requests import Request


class Services(ABC):
    """`Gateway` inherits this. It is not a Protocol, whose attributes compiled code would look up by name."""

    host: GatewayHost
    catalog: Catalog
    attempts: AttemptRegistry
    rpc: RpcClient
    reads: ReadRouter
    sequences: SequenceAllocator
    spool: Spool
    footprints: dict[bytes, Footprint]  # see code.py
    large_writes: deque[bytes]  # the priorities of single attempts whose retries must run in pages
    table_cache: TableCache
    snapshots: SnapshotRegistry
    statements: StatementProcessor
    statistics: StatementStatistics

    @abstractmethod
    def admit(self, request: Request, user: int | None = None) -> None: ...
