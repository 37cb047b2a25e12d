"""Lists what runs now, with its locks and waits."""

from typing import Annotated, Self

from msgspec import Struct

from monitoring.server.api import fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.endpoints.traces import UnreachableNodes
from monitoring.server.api.endpoints.txn_status import RunningId
from monitoring.server.api.fields import Count, TransactionId, doc
from monitoring.viewers import visibility_of
from monitoring.workload import running
from txstore.protocol.ids import node_name


class ShardLocks(Struct):
    """The locks that a transaction holds on one shard, and the one that it waits for there."""

    shard: str
    count: Count
    held: Annotated[list[str], doc("The first few locks.")]
    blocker: Annotated[TransactionId | None, doc("The transaction that it waits for on this shard.")]
    wanted: str | None
    waited_ms: Count


class RunningWork(Struct):
    """A transaction or a read in progress."""

    id: RunningId
    node: str
    user: str
    state: str
    age_ms: Count | None
    statements: list[str]
    locks: list[ShardLocks]
    blocks: Annotated[Count, doc("How many transactions wait behind it, directly or not.")]
    rows_read: Annotated[Count, doc("The rows returned from a snapshot, or those that a schema change has read.")]
    bytes_read: Annotated[Count, doc("What the shards have sent from a snapshot.")]
    rows_written: Annotated[Count, doc("This includes index entries.")]

    @classmethod
    def of(cls, work: running.WaitNode) -> Self:
        locks = [fields.copy_fields(shard_locks, ShardLocks) for shard_locks in work.locks]
        # `age_ms` is passed on as it is, because 0 is a real age and must not become null.
        return fields.copy_fields(work, cls, age_ms=work.age_ms, locks=locks)


class Running(Struct):
    """The transaction that blocks the most others comes first, followed by those that wait behind it."""

    results: list[RunningWork]
    left_out: Count
    silent: UnreachableNodes


class RunningView(StoreView):
    """Lists the transactions and reads in progress."""

    @endpoint("running", "List the transactions and reads in progress")
    def get(self, request: ApiRequest) -> Running:
        # Each tree lists one transaction or read, and then those that wait behind it.
        trees, answer = running.wait_trees(visibility_of(request.user))
        results = [RunningWork.of(work) for tree in trees for work in tree]
        return Running(results, answer.omitted, [node_name(node) for node in answer.unreachable])
