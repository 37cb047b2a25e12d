"""Defines the messages between gateways, participants and coordinators.

A *gateway* is the node that drives a client's request, and a *participant* is a shard that the transaction uses. A
transaction's *commit group* decides it and keeps its outcome. That is a coordinator group, or its only shard. The id of
an interactive transaction may also name an *anchor*: a shard that commits it if it uses no other
(docs/architecture/transactions.md#two-phase-commit).

    gateway            shard leaders             coordinator group
      │ Execute(PREPARE) ─> locks, evaluate
      │                     PrepareTxn in its log
      │ <──────── Voted
      │ Decide ─────────────────────────────────> DecideTxn in its log (first one wins)
      │ <──────────────────────────────────────── Decided
      │ Outcome ─────────> EndTxn in its log
      │                    Acknowledge ─────────> DoneTxns in its log
      │
      │ Execute(COMMIT) ─> locks, evaluate, oracle, CommitTxn in its log   (one shard: commit group or anchor)
      │ <──────── Finished
      │
      │ Execute(CONFIRM) > read index, then release the locks              (interactive, wrote nothing)
      │ <──────── Finished

`Refused` answers an Execute that had no effect. A shard in doubt sends `InDoubt` to the gateway and then to the commit
group, which answers with `Outcome`. Messages may be lost, duplicated, reordered or delayed; ids make them idempotent.

In all messages, `txn` is a transaction id, `gateway` and `leader` are node numbers, and `request_id` matches an answer
to its request. A *fragment* is the part of a statement that one shard runs (nodes/sql/fragments.py).

These messages use the tags 1-39, and some from 200 up. A tag must be unique in `NodeMessage` (nodes/messages.py).
See docs/architecture/transactions.md#two-phase-commit.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import msgspec

from nodes.core.locks import Mode
from nodes.core.oracle import TimestampRequest, TimestampResponse
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.schema import SequenceState
from txstore.errors import Conflict, ErrorInfo
from txstore.protocol import ids


class Finish(IntEnum):
    """The step that a shard takes after it has evaluated the fragments of an Execute."""

    COMMIT = 1  # commits on its own, because it is the transaction's only shard
    PREPARE = 2  # prepares and votes in a two-phase commit
    KEEP_OPEN = 3  # keeps the locks and row images in memory for the next step
    CONFIRM = 4  # ends, without a log entry, a transaction that wrote on no shard


class RestartStep(IntEnum):
    """This tells a shard what an empty step does with the transaction's locks."""

    NONE = 0
    RELEASE = 1  # gives up the locks of the statement, as after a deadlock
    # This step then requests the locks that the statement was waiting for, so that a real deadlock stays visible, and
    # the statement does not run into the same wait again.
    AWAIT = 2
    RELEASE_SHORT = 3  # ends a statement that has left short locks (nodes/core/locks.py)
    ROLL_BACK = 4  # gives up the locks of all statements from `Execute.undone_statement` on


class RefusalCause(IntEnum):
    """The reason why a shard has refused. Only after NOT_LEADER may a duplicate of the Execute still run elsewhere."""

    NOT_LEADER = 1  # This replica does not lead the shard.
    WOUNDED = 2  # An older transaction has aborted this one to get its lock.
    TIMED_OUT = 3  # The deadline has passed at the shard.
    STALE = 4  # The plan does not fit the shard's schema.
    FAILED = 5  # A statement has failed with `error`.
    ENDED = 6  # The transaction was aborted for the reason in `error`.
    BUSY = 7  # The shard has too many transactions, or its node refuses writes.
    TXN_TOO_OLD = 8  # The id is below the shard's `txn_horizon`.
    BEHIND = 9  # The replica has not applied the slot that a follower read needs.
    DEADLOCK = 10  # The transaction was aborted to break a deadlock.
    RETIRED = 11  # The shard has split.


class Execute(msgspec.Struct, array_like=True, tag=1):
    """Asks a shard to run `fragments` in order, within `timeout_ms`, and then to proceed as `finish` says.

    A one-shot request sends one Execute to each of its shards, with `step` 0. In an interactive transaction, `step`
    counts the steps at the shard from 1. A step builds on the row images of step `base_step` (0: none). `incarnation`
    repeats that of the first `StepResponse` (0: none yet), and `savepoints` lists the steps to which the transaction
    may still roll back, besides those up to `kept_until`. The fragments fail if one wait for locks takes longer than
    `lock_timeout_ms` (0: no limit).

    All steps of one SQL statement have the same number in `statement`. After a deadlock, two empty steps prepare the
    statement for another try: one with `restart` RELEASE, and one with AWAIT. A transaction `is_interactive` if a
    client holds it open. The server cannot retry such a transaction, so it is not wounded (aborted in favour of an
    older one). Only a REVOKE that has waited too long does that (`Participant._preempt_for`).

    A step that `prepares` is answered when its tentative PrepareTxn is applied
    (docs/architecture/transactions.md#interactive-transactions). It fails with WOULD_WAIT if it needs a worker or has
    to wait for a lock. A step that `probes` tries a statement by key under locks, in place of a search in a snapshot.
    It waits for its planned locks only if they name committed rows that meet its conditions, as that search would.
    Otherwise it fails with WOULD_WAIT too. A one-shot request may probe as well.

    The fragments of a step that `is_nonserializable` may have short locks, and wait only where they would in
    PostgreSQL. If a step `is_new_run`, all earlier steps of its statement are undone, and their locks turn short.
    """

    txn: bytes
    priority: bytes
    gateway: int
    finish: Finish
    fragments: list[Fragment]
    timeout_ms: int
    step: int = 0
    base_step: int = 0
    incarnation: int = 0
    savepoints: tuple[int, ...] = ()
    lock_timeout_ms: int = 0
    statement: int = 0
    restart: RestartStep = RestartStep.NONE
    is_interactive: bool = False
    prepares: bool = False
    probes: bool = False
    is_nonserializable: bool = False
    is_new_run: bool = False
    undone_statement: int = 0
    kept_until: int = 0


class Voted(msgspec.Struct, array_like=True, tag=2):
    """A shard votes yes with this message, after its PrepareTxn is applied.

    `rows` has one result for each fragment, and `wrote` says whether the transaction changes anything on this shard.
    """

    txn: bytes
    shard: str
    rows: list[ShardRows]
    wrote: bool


class StepResponse(msgspec.Struct, array_like=True, tag=24):
    """Answers a `step` of an interactive transaction.

    The step changed nothing if `error` is set, or if `version` >= 0 reports a stale plan. `incarnation` identifies the
    state that this leader keeps for the transaction in memory. Later steps repeat it, so that a shard notices if that
    state is lost. `is_prepared` is a vote, which counts until the gateway sends another step. With `may_spill`, the
    next step may move writes to the store, and only a two-phase commit can commit those.
    """

    txn: bytes
    shard: str
    step: int
    incarnation: int
    rows: list[ShardRows]
    error: ErrorInfo | None = None
    version: int = -1
    is_prepared: bool = False
    may_spill: bool = False
    has_short_locks: bool = False


class Finished(msgspec.Struct, array_like=True, tag=3):
    """Reports a one-shard commit, or confirms that a read-only interactive transaction still held its locks here.

    `commit_ts` is 0 if the transaction needed no timestamp, because it wrote nothing. A snapshot at or above `seen_ts`
    shows all that it read and wrote here, so the client gets that as its session token.
    """

    txn: bytes
    shard: str
    commit_ts: int
    rows: list[ShardRows]
    seen_ts: int


class Refused(msgspec.Struct, array_like=True, tag=4):
    """Reports that an Execute had no effect. From the transaction's commit group this is final, except for NOT_LEADER.

    `leader` is a hint (0: unknown). For STALE, `version` is the shard's version of `table`. After a conflict, `winner`
    is the other transaction, (`table`, `key`) is the lock (nodes/sql/keys.py), and `waited_ms` is the time spent
    waiting for locks. For TXN_TOO_OLD, a new id must be timestamped at or after the oracle timestamp `seen_ts`.
    With `expired`, the commit group may have deleted the outcome, so an earlier copy of the Execute may have committed.
    """

    txn: bytes
    shard: str
    cause: RefusalCause
    leader: int = 0
    error: ErrorInfo | None = None
    version: int = 0
    winner: bytes = b""
    table: int = 0
    waited_ms: int = 0
    seen_ts: int = 0
    key: bytes = b""
    expired: bool = False

    @property
    def reason(self) -> str:
        """Returns the reason that is recorded with the transaction's status."""
        if self.error is not None:
            return self.error.message
        if self.cause == RefusalCause.DEADLOCK:
            return f"deadlock with {ids.to_text(self.winner)}"
        if not self.winner:
            return "its time was up" if self.cause == RefusalCause.TIMED_OUT else "refused"
        return (
            f"{'timed out behind' if self.cause == RefusalCause.TIMED_OUT else 'wounded by'} {ids.to_text(self.winner)}"
        )


class KeyBinding(msgspec.Struct, array_like=True, frozen=True):
    """Holds what a commit stores under its idempotency `key`: the `digest` of the request, and the `result` with which
    a repeated request is answered (b"" if the result is too large).
    """

    key: bytes
    digest: bytes
    result: bytes


class KeyRecord(msgspec.Struct, array_like=True, frozen=True):
    """Names the transaction that committed under an idempotency key. An empty `txn` means that the key is fenced. The
    commit group keeps the record until its watermark passes `created_ts`."""

    txn: bytes
    commit_ts: int
    created_ts: int
    digest: bytes = b""
    result: bytes = b""


class Decide(msgspec.Struct, array_like=True, tag=5):
    """The gateway has all votes and asks the commit group to commit."""

    txn: bytes
    gateway: int
    participants: list[str]
    binding: KeyBinding | None = None


class Decided(msgspec.Struct, array_like=True, tag=6):
    """The commit group reports its decision to the gateway. `expired` means that any decision is forgotten and no new
    one will be made. `key_record` is set if the transaction aborted because its key already has this record."""

    txn: bytes
    commit: bool
    commit_ts: int
    reason: str
    expired: bool = False
    key_record: KeyRecord | None = None


class Outcome(msgspec.Struct, array_like=True, tag=7):
    """Carries the commit group's decision to a participant. A gateway that never proposed a commit may also send an
    abort."""

    txn: bytes
    commit: bool
    commit_ts: int
    commit_group: str


class Acknowledge(msgspec.Struct, array_like=True, tag=8):
    """A participant reports to the commit group, once per tick, the commits that it has applied."""

    txns: list[bytes]
    shard: str


class InDoubt(msgspec.Struct, array_like=True, tag=9):
    """A prepared participant asks for the outcome, first at the gateway and then at the commit group."""

    txn: bytes
    shard: str
    node: int


class InDoubtResponse(msgspec.Struct, array_like=True, tag=10):
    """The gateway answers InDoubt. The participant waits if the transaction `is_active`, and otherwise asks the commit
    group."""

    txn: bytes
    shard: str
    is_active: bool


class Wound(msgspec.Struct, array_like=True, tag=11):
    """A shard asks the gateway of the prepared `txn` to abort it, because the older `winner` waits for its lock
    (`table`, `key`).

    The shard has voted, so it cannot abort the transaction itself.
    """

    txn: bytes
    shard: str
    winner: bytes
    table: int = 0
    key: bytes = b""
    priority: bytes = b""  # the winner's priority, as the shard compares it


class WaitKind(IntEnum):
    """The reason why the waiter of a WaitEdge waits for its blocker."""

    HOLDER = 0  # The blocker holds the lock.
    QUEUE = 1  # The blocker stands ahead in the lock's queue.
    INTERNAL_TXN = 2  # The blocker is a transaction that the server runs for the waiter.
    # A named lock belongs to no transaction, so its claim stands in the graph between the waiter and the transaction
    # that the holder is blocked in. The waiter's edge has the lock's name as its key, and may also be a QUEUE.
    NAMED_LOCK = 3
    CLAIM = 4


class WaitEdge(msgspec.Struct, array_like=True, frozen=True):
    """Describes an edge of the wait-for graph: at `source`, which is a shard or GATEWAY, `waiter` waits for `blocker`
    because of the lock (`table`, `key`).

    `priority` and `is_interactive` describe the waiter. `statement` is the number of the statement that waits, and
    is 0 unless that is a step which waits for a shard's lock. `blocker_statement` is the number of the blocker's
    current statement if that took the lock and could be restarted, and otherwise 0.
    """

    source: str
    waiter: bytes
    priority: bytes
    is_interactive: bool
    kind: WaitKind
    blocker: bytes
    table: int = 0
    key: bytes = b""
    statement: int = 0
    blocker_statement: int = 0


class WaitGraph(msgspec.Struct, array_like=True, tag=230):
    """Reports all waits at `source` to the deadlock detector (deadlocks.py). `round` repeats that of the
    WaitGraphRequest, or is 0 if nobody asked.
    """

    node: int
    source: str
    edges: list[WaitEdge]
    round: int


class WaitGraphRequest(msgspec.Struct, array_like=True, tag=231):
    """The deadlock detector asks a shard or a gateway to report its waits again, to confirm a suspected cycle."""

    round: int


class SkipQueue(msgspec.Struct, array_like=True, tag=232):
    """The detector lets a waiting statement pass the other waiters of a shard, or of a named lock."""

    txn: bytes
    statement: int


class Deadlock(msgspec.Struct, array_like=True, tag=233):
    """The detector reports a confirmed `cycle` to the gateways of its members. The waiter of the first edge must run
    its statement again if `restarts` is set, and must otherwise abort.
    """

    cycle: list[WaitEdge]
    restarts: bool


class GiveWay(msgspec.Struct, array_like=True, tag=234):
    """A gateway asks a shard to fail this step if it waits, and to reserve its locks for the next try. That breaks a
    deadlock.

    `step` is 0 for a one-shot request, which is aborted instead.
    """

    txn: bytes
    step: int


# Only the gateway sees these two errors.
RESTART = ErrorInfo("restart", "the statement has given way in a deadlock")
WOULD_WAIT = ErrorInfo("would_wait", "a step that prepares or probes would have to wait")
_CONCURRENT_UPDATE = "could not serialize access due to concurrent update"


def concurrent_update() -> Conflict:
    """Returns the error of a fragment whose rows are not `unchanged_since` its snapshot."""
    return Conflict(
        _CONCURRENT_UPDATE, detail={"hint": "The statement has changed nothing. Run its transaction again."}
    )


def is_concurrent_update(error: ErrorInfo | None) -> bool:
    return error is not None and error.code == Conflict.code and error.message == _CONCURRENT_UPDATE


class UpdatePriority(msgspec.Struct, array_like=True, tag=27):
    """The gateway sends the new priority of a one-shot request to a shard that is still running it (priorities.py)."""

    txn: bytes
    priority: bytes


class TxnStatusRequest(msgspec.Struct, array_like=True, tag=12):
    """A gateway asks the commit group for a transaction's status. With `fence`, the commit group aborts it if it is
    undecided."""

    request_id: int
    txn: bytes
    gateway: int
    fence: bool


class TxnStatusResponse(msgspec.Struct, array_like=True, tag=13):
    """Answers TxnStatusRequest with a TxnState as its `state`, or with "" and a `leader` hint if the
    node does not lead the commit group. The commit group has forgotten the ids created up to `known_since`."""

    request_id: int
    txn: bytes
    state: str
    commit_ts: int
    reason: str
    leader: int = 0
    known_since: int = 0


class SnapshotRead(msgspec.Struct, array_like=True, tag=14):
    """Asks a shard to read `fragments` at the timestamp `ts`, without locks, for `user`.

    `request_id` is unique at its gateway. If `slot` is 0, only the leader answers. Otherwise `ts` is closed as of
    `slot` (see ClosedTimestampResponse), and any replica answers, with BEHIND if it has not applied that slot.

    If `ts` is 0, the leader reads the latest rows, or answers BUSY if it needs a timestamp. `epoch` is that of the
    gateway's replica when the message left (`Host.is_confirmed_by`).
    """

    request_id: int
    gateway: int
    ts: int
    fragments: list[Fragment]
    timeout_ms: int
    slot: int = 0
    user: int = 0
    epoch: int = 0
    txn: bytes = b""  # an interactive transaction that holds locks while it waits for this read


class CancelRead(msgspec.Struct, array_like=True, tag=28):
    """The gateway cancels a SnapshotRead."""

    request_id: int
    gateway: int


class SnapshotRows(msgspec.Struct, array_like=True, tag=15):
    """Answers a SnapshotRead that has succeeded.

    `rows` is an encoded list[ShardRows] with one result for each fragment. `ts` is set if the leader chose the
    timestamp.
    """

    request_id: int
    shard: str
    rows: msgspec.Raw
    ts: int = 0


class SnapshotRefused(msgspec.Struct, array_like=True, tag=16):
    """Answers a SnapshotRead that has failed. The fields have the same meaning as in Refused."""

    request_id: int
    shard: str
    cause: RefusalCause
    leader: int = 0
    error: ErrorInfo | None = None
    version: int = 0


class CatalogVersionRequest(msgspec.Struct, array_like=True, tag=19):
    """Asks `s0` for its current catalog version, confirmed by a read index."""

    request_id: int
    gateway: int


class CatalogVersionResponse(msgspec.Struct, array_like=True, tag=20):
    """Answers a CatalogVersionRequest."""

    request_id: int
    version: int


class LeaderRedirect(msgspec.Struct, array_like=True, tag=21):
    """Reports that this node does not lead `group`, and names the presumed `leader` (0: unknown). `txn` is set only in
    the answer to a Decide.
    """

    txn: bytes
    group: str
    leader: int = 0


class KeyStatusRequest(msgspec.Struct, array_like=True, tag=22):
    """A gateway asks an idempotency key's commit group for its record. With `fence`, the commit group fences the key if
    it is free. `since` is a timestamp from before the key's first use, or 0. If records of that time have expired,
    nothing is fenced."""

    request_id: int
    key: bytes
    gateway: int
    fence: bool
    since: int = 0


class KeyStatusResponse(msgspec.Struct, array_like=True, tag=23):
    """Answers KeyStatusRequest. A missing or fenced `record` proves that nothing committed only if the key was first
    used after `known_since`. Without `is_leader`, the node does not lead the commit group, and `leader` is a hint."""

    request_id: int
    record: KeyRecord | None
    known_since: int
    is_leader: bool = True
    leader: int = 0


class ClosedTimestampRequest(msgspec.Struct, array_like=True, tag=25):
    """A gateway asks a shard's leader for a closed timestamp at or below the oracle timestamp `ts` (see the response).

    A coordinator group closes nothing itself. It is asked only about a `ts` that all shards have closed, and answers
    with a slot up to which its log has the decisions of those commits.
    """

    gateway: int
    ts: int


class ClosedTimestampResponse(msgspec.Struct, array_like=True, tag=26):
    """States that the log up to `slot` contains all commits of the shard at or below `ts`. This stays true forever."""

    shard: str
    ts: int
    slot: int


class ReadIndexRequest(msgspec.Struct, array_like=True, tag=220):
    """The oracle has drawn `ts` for a `gateway`, and asks a node about its replicas of the `shards`. The answers go to
    that gateway, and let it read at `ts` from its own replicas (docs/architecture/transactions.md#snapshot-reads).
    """

    ts: int
    shards: list[str]
    gateway: int


class LeaderState(msgspec.Struct, array_like=True):
    """Tells a gateway what its own replica of a shard needs in order to serve reads at `ts`.

    The log up to the chosen entry (`slot`, `epoch`) contains all commits of the shard at or below `ts`, except for
    writes under `locks`. These are (table, key, mode), or None if they are too many. The statement is true, and stays
    so forever, if a majority of the `voters` were still in the `leader_epoch` after `ts` had been drawn.
    """

    ts: int
    slot: int
    epoch: int
    locks: list[tuple[int, bytes, Mode]] | None
    leader_epoch: int = 0
    voters: tuple[int, ...] = ()


class ReadIndexResponse(msgspec.Struct, array_like=True, tag=221):
    """Answers a ReadIndexRequest with each replica's current epoch, and the states of those that lead, by shard."""

    ts: int
    epochs: dict[str, int]
    leaders: dict[str, LeaderState]


class SequenceRequest(msgspec.Struct, array_like=True, tag=222):
    """A gateway asks a shard's leader for `count` values of the sequence with the id `sequence` and this `version`.

    `ts` is a recent oracle timestamp, and `epoch` is as in SnapshotRead. If `corrects` has the id of an earlier
    request, the gateway takes nothing, and gives back the last `count` values of that request.
    """

    request_id: int
    gateway: int
    sequence: int
    version: int
    count: int
    ts: int
    epoch: int
    corrects: int | None = None


class SequenceResponse(msgspec.Struct, array_like=True, tag=223):
    """Answers a SequenceRequest with the sequence's `state` before the values were taken, or with None if the gateway
    must take them in a transaction of its own. Without `is_leader`, `leader` is a hint.
    """

    request_id: int
    state: SequenceState | None
    is_leader: bool = True
    leader: int = 0


class WatchTable(msgspec.Struct, array_like=True, tag=200):
    """A gateway wants TableChanged as soon as a replica has applied a commit to the table above `ts`."""

    request_id: int
    gateway: int
    table: int
    ts: int


class TableChanged(msgspec.Struct, array_like=True, tag=201):
    """Answers a WatchTable: the table may have changed, so the gateway should read its change feed."""

    request_id: int


class SnapshotHeartbeat(msgspec.Struct, array_like=True, tag=204):
    """A gateway tells every replica of a shard the oldest snapshot that its clients still read (retention.py)."""

    ts: int


class TxnHeartbeat(msgspec.Struct, array_like=True, tag=205):
    """A gateway tells every replica of a group the time in the id of its oldest running transaction, so that this id
    does not expire (retention.py).
    """

    ts: int


class SchemaChangeHeartbeat(msgspec.Struct, array_like=True, tag=206):
    """A gateway tells the gateway on the node that leads `s0` which schema changes it still runs."""

    job_ids: list[str]


Message = (
    Execute | Voted | StepResponse | Finished | Refused | Decide | Decided | Outcome | Acknowledge | InDoubt
    | InDoubtResponse | Wound | TxnStatusRequest | TxnStatusResponse | SnapshotRead | SnapshotRows | SnapshotRefused
    | TimestampRequest | TimestampResponse | CatalogVersionRequest | CatalogVersionResponse | LeaderRedirect
    | ReadIndexRequest | ReadIndexResponse | SequenceRequest | SequenceResponse
    | KeyStatusRequest | KeyStatusResponse | ClosedTimestampRequest | ClosedTimestampResponse | UpdatePriority
    | CancelRead | WatchTable | TableChanged | SnapshotHeartbeat | TxnHeartbeat | SchemaChangeHeartbeat
    | WaitGraph | WaitGraphRequest | SkipQueue | Deadlock | GiveWay
)  # fmt: skip

decode_key_record: Any = msgspec.msgpack.Decoder(KeyRecord).decode
