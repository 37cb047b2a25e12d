"""Lists what the gateway provides to the code that runs statements, so that this code need not import the gateway."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable

from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.dispatch.attempts import AttemptRegistry
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.dispatch.rpc import RpcClient
from nodes.gateway.execution.sequences import SequenceAllocator
from nodes.gateway.execution.spool import Spool
from nodes.gateway.execution.statements import StatementProcessor
from nodes.gateway.execution.table_cache import TableCache
from nodes.gateway.execution.table_statistics import StatisticsCache
from nodes.gateway.host import GatewayHost
from nodes.gateway.snapshots import SnapshotRegistry
from nodes.gateway.statistics.collector import StatementStatistics
from nodes.gateway.tasks import Canceller, Deadlines
from nodes.postgres.routines.discovery import ExecutionProfile
from txstore.errors import StoreError
from txstore.protocol.requests import Reply, Request, Statement


class Services(ABC):
    """The parts of a gateway, as the code in this package sees them. `Gateway` inherits this class, and creates them.

    It is not a Protocol, whose attributes compiled code would look up by name.
    """

    host: GatewayHost  # the node
    catalog: Catalog  # this node's view of the schema
    deadlines: Deadlines  # waits that end at a given tick
    attempts: AttemptRegistry  # ids, timestamps and running commits
    rpc: RpcClient  # requests to the leaders of groups
    reads: ReadRouter  # snapshot reads
    sequences: SequenceAllocator
    spool: Spool  # large results in temporary files
    execution_profiles: dict[bytes, ExecutionProfile]  # of the statements with code (code.py)
    large_writes: deque[bytes]  # the priorities of single attempts whose retries must run in pages
    table_cache: TableCache  # this node's copies of large tables
    table_statistics: StatisticsCache  # what this node knows about the values in tables
    snapshots: SnapshotRegistry  # the snapshots that clients use in several requests
    statements: StatementProcessor  # planning, merging, and work in worker processes
    statistics: StatementStatistics
    upgraded_040_ts: int = 0  # 0.4.0 has committed the transactions before this timestamp (`FormatMarker`)

    @abstractmethod
    def submit(
        self,
        request: Request,
        user: int,
        single_attempt: bool,
        priority: bytes,
        on_started: Callable[[str], None],
        on_end: Callable[[Reply | StoreError], None],
    ) -> Canceller:
        """Runs a one-shot request and calls `on_end` once. Returns the function to call if the client goes away."""

    @abstractmethod
    def admit(self, statements: list[Statement], timeout_ms: int, user: int | None = None) -> None:
        """Raises a StoreError if a call is malformed or too large, or the user or the node is at its limit."""
