"""Defines the messages between a client and a node. Each frame holds one, in MessagePack.

A client numbers its calls. Answers carry that number and may arrive in any order. A `named` call gets exactly one
attempt, and `Named` leaves the gateway before that attempt's first message, so a client that loses the connection knows
which id to look up.
"""

from __future__ import annotations

from typing import Any

import msgspec

from txstore.errors import ErrorInfo
from txstore.protocol.feed import Changes
from txstore.protocol.requests import (
    Begun,
    Commits,
    Definition,
    Fate,
    Leadership,
    Nodes,
    Note,
    Reply,
    Request,
    Result,
    Shard,
    Statement,
    Table,
    Trace,
    Transactions,
)
from txstore.protocol.samples import Sample
from txstore.protocol.workload import Search, Workload


class Asked(msgspec.Struct, array_like=True, kw_only=True):
    """Every message from a client names the `user` that it acts for. User 0 is the client itself."""

    user: int = 0


class Call(Asked, array_like=True, tag=1):
    """Runs a one-shot request. The node answers with Done or Failed, after Named if `named`. A retry keeps its priority
    by passing the first attempt's `age`, from ErrorInfo.detail["age"]."""

    number: int
    request: Request
    named: bool = False
    age: str = ""


class Named(msgspec.Struct, array_like=True, tag=2):
    number: int
    id: str


class Done(msgspec.Struct, array_like=True, tag=3):
    """`gateway` recommends a node for the next calls, or is 0. A commit costs least at the leader of its home."""

    number: int
    reply: Reply
    gateway: int = 0


class Failed(msgspec.Struct, array_like=True, tag=4):
    number: int
    error: ErrorInfo


class Begin(Asked, array_like=True, tag=9):
    """Opens an interactive transaction without locking anything. The answer is Opened or Failed. See Call for `age`."""

    number: int
    age: str = ""


class Opened(msgspec.Struct, array_like=True, tag=10):
    number: int
    begun: Begun


RUN, COMMIT, ROLLBACK, SAVE, BACK_TO = range(5)


class Within(Asked, array_like=True, tag=11):
    """Acts in an open transaction, through any node. A call is refused while another one is running.

    RUN runs the `statements` atomically, SAVE creates the savepoint `name`, and BACK_TO rolls back to it. COMMIT first
    runs them as `Request.conditions`. The answer is Done for COMMIT, Ran for the other verbs, or Failed.
    A caller may number its calls from 1 in `seq`; a repeat of the last number then gets the same answer.
    """

    number: int
    id: str
    verb: int
    seq: int = 0
    statements: list[Statement] = []
    name: str = ""
    timeout_ms: int = 10_000


class Ran(msgspec.Struct, array_like=True, tag=12):
    """Holds one result per statement."""

    number: int
    results: list[Result] = []


class AskFate(Asked, array_like=True, tag=5):
    """Asks any node for the fate of an id or client key. The answer is FateIs or Failed. After a `fence`, the
    transaction has committed or never will. For a key, `since` is 0 or a timestamp from before its first use; the fate
    is then *expired* if its record may have been deleted."""

    number: int
    id: str
    fence: bool = False
    timeout_ms: int = 10_000
    since: int = 0


class FateIs(msgspec.Struct, array_like=True, tag=6):
    number: int
    fate: Fate


class AskStatus(Asked, array_like=True, tag=7):
    """Asks for the node's status, or with `wide` for that of all nodes. The answer is StatusIs."""

    number: int
    wide: bool = False


class StatusIs(msgspec.Struct, array_like=True, tag=8):
    """`status` is a plain dictionary, see nodes/reports/status.py for its shape."""

    number: int
    status: dict[str, Any]


class AskMetrics(Asked, array_like=True, tag=50):
    """Asks for the samples of all nodes that answer. The answer is MetricsAre."""

    number: int


class MetricsAre(msgspec.Struct, array_like=True, tag=51):
    number: int
    samples: list[Sample]


class AskTransactions(Asked, array_like=True, tag=20):
    """Asks for a page of the transactions that all nodes remember. `filter` is one of txstore.protocol.requests.FILTERS, and
    `after` is the `next` of the previous page. The answer is TransactionsAre or Failed."""

    number: int
    filter: str
    limit: int
    after: str = ""


class SearchTransactions(AskTransactions, array_like=True, kw_only=True, tag=145):
    """Asks only for the transactions that match `search`."""

    search: Search


class TransactionsAre(msgspec.Struct, array_like=True, tag=21):
    number: int
    page: Transactions


class AskTrace(Asked, array_like=True, tag=22):
    """Asks for a transaction's fate and its steps on all nodes. The answer is TraceIs or Failed."""

    number: int
    id: str


class TraceIs(msgspec.Struct, array_like=True, tag=23):
    number: int
    trace: Trace


class KeepNotes(Asked, array_like=True, tag=24):
    """Adds notes to traces (nodes/reports/notes.py), and is safe to repeat. The answer is NotesKept or Failed."""

    number: int
    notes: list[Note]


class NotesKept(msgspec.Struct, array_like=True, tag=25):
    number: int


class AskCommits(Asked, array_like=True, tag=60):
    """Asks for the commits of the group `home` with timestamps from `first_ts` to `last_ts`. `after` is the `next` of
    the previous page. The answer is CommitsAre or Failed."""

    number: int
    home: str
    first_ts: int
    last_ts: int
    after: str = ""


class CommitsAre(msgspec.Struct, array_like=True, tag=61):
    number: int
    page: Commits


class AskTables(Asked, array_like=True, tag=30):
    """Asks for the table `name`, or else for up to `most` tables after `after`, in bytewise order of their names. The
    answer is Failed, or TablesAre from a catalog at least as new as the question."""

    number: int
    name: str = ""
    after: str = ""
    most: int = 100
    timeout_ms: int = 10_000


class TablesAre(msgspec.Struct, array_like=True, tag=31):
    number: int
    tables: list[Table]


class AskDefinitions(Asked, array_like=True, tag=38):
    """Asks for the next objects of the schema whose ids are above `after`. It is answered like AskTables."""

    number: int
    after: int = 0
    timeout_ms: int = 10_000


class DefinitionsAre(msgspec.Struct, array_like=True, tag=39):
    number: int
    definitions: list[Definition]


class AskChanges(Asked, array_like=True, tag=202):
    """Asks for a page of a table's changes (txstore/client/feeds.py). The answer is ChangesAre or Failed."""

    number: int
    table: str
    after: str
    until: str
    limit: int
    wait_ms: int
    timeout_ms: int


class ChangesAre(msgspec.Struct, array_like=True, tag=203):
    number: int
    page: Changes


class AskShards(Asked, array_like=True, tag=32):
    """Asks for all shards, in the order of their numbers. The answer is ShardsAre or Failed."""

    number: int


class ShardsAre(msgspec.Struct, array_like=True, tag=33):
    number: int
    shards: list[Shard]


class TransferLeader(Asked, array_like=True, tag=34):
    """Makes node `to` the leader, and is safe to repeat. The answer is LeadershipIs once it leads, or Failed."""

    number: int
    group: str
    to: int
    timeout_ms: int = 10_000


class LeadershipIs(msgspec.Struct, array_like=True, tag=35):
    number: int
    leadership: Leadership


class ChangeNodes(Asked, array_like=True, tag=36):
    """Carries an operator's order to "add" a joining `node`, "remove" one, or "replace" it with `successor`. It is safe
    to repeat. The answer is NodesAre once the order is recorded, or Failed."""

    number: int
    action: str
    node: int
    successor: int = 0
    fewer: bool = False
    timeout_ms: int = 10_000


class NodesAre(msgspec.Struct, array_like=True, tag=37):
    number: int
    nodes: Nodes


class AskRunning(Asked, array_like=True, tag=140):
    number: int


class AskStatistics(Asked, array_like=True, tag=141):
    """`after` maps each node to the number of the last period that the client has."""

    number: int
    after: dict[int, int]


class AskSizes(Asked, array_like=True, tag=142):
    number: int


class Cancel(Asked, array_like=True, tag=143):
    """Stops the one-shot request with this id. The answer lists it if it was running. A write also needs a fence."""

    number: int
    id: str


class WorkloadIs(msgspec.Struct, array_like=True, tag=144):
    number: int
    workload: Workload


WorkloadQuestion = AskRunning | AskStatistics | AskSizes | Cancel
"""A node passes these on to all other nodes, and merges their answers (nodes/reports/workload.py)."""

FromClient = (
    Call | Begin | Within | AskFate | AskStatus | AskTransactions | AskTrace | AskTables | AskShards | TransferLeader
    | ChangeNodes | KeepNotes | AskCommits | AskMetrics | WorkloadQuestion | SearchTransactions | AskDefinitions
    | AskChanges
)  # fmt: skip
ToClient = (
    Named | Done | Opened | Ran | Failed | FateIs | StatusIs | TransactionsAre | TraceIs | TablesAre | ShardsAre
    | LeadershipIs | NodesAre | NotesKept | CommitsAre | MetricsAre | WorkloadIs | DefinitionsAre | ChangesAre
)  # fmt: skip
