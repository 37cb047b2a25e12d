"""Defines the requests and replies that Django, the client and the nodes share.

Start with `Request`, which has `Statement`s, and is answered by a `Reply` with a `Result` for each. The later types
describe the schema, the cluster, and the traces of transactions. messages.py wraps them all for the wire. The *gateway*
is the node that takes a request, and a timestamp (`ts`) is a value of the cluster's oracle.

A value is an int, float, str, bool, bytes, aware datetime or None. Arrays and JSON also use lists and dicts of values
(docs/reference/client.md), and extensions for the numbers that need their digits (json_numbers.py). A row lists
values in column order.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from enum import Enum, StrEnum
from itertools import chain
from types import NoneType
from typing import Any

import msgspec
from msgspec.msgpack import Ext

from txstore.errors import TxnOutcome
from txstore.protocol import json_numbers, namespaces
from txstore.protocol.effects import Effect
from txstore.protocol.roles import ADMIN, NO_GRANTS, Privileges

Value = Any
Params = list[Value] | dict[str, Value]

VALUE_TYPES = frozenset((NoneType, bool, int, float, str, bytes, datetime, Ext))
"""A single value has one of these types. `Value` is Any, because a msgspec union cannot mix str, bytes and datetime."""

MAX_DEPTH = 100  # of lists and dicts in a value
NOTICES = "notices"  # this detail of an error has the `Result.notices` before it
MAX_TIMEOUT_MS = 24 * 86_400_000  # stands for no timeout, and still fits the 31 bits that poll(2) takes
MAX_STALENESS_MS = 3_600_000
PAGE_ROWS = 5_000
MAX_PAGE_ROWS = 50_000


class TxnState(StrEnum):
    """The state of a transaction. Each member equals its string."""

    ACTIVE = "active"  # it is still running
    UNDECIDED = "undecided"  # no decision is recorded, so it may still commit
    COMMITTED = "committed"
    ABORTED = "aborted"
    EXPIRED = "expired"  # its commit group has forgotten what became of it

    __repr__ = str.__repr__  # users see a plain string


def are_values(values: Collection[Any]) -> bool:
    """Returns whether these are values, or lists and dicts of them that are not nested too deep. It works level by
    level, so that Python's own loops see only the lists and dicts."""
    for _ in range(MAX_DEPTH + 1):
        kinds = set(map(type, values))
        if Ext in kinds and not all(json_numbers.is_number(value) for value in values if type(value) is Ext):
            return False
        # This level decides if it has only single values, or if it has anything that is not allowed.
        if kinds <= VALUE_TYPES or not kinds <= {*VALUE_TYPES, list, dict}:
            return kinds <= VALUE_TYPES
        dicts = [value for value in values if type(value) is dict]
        if not set(map(type, chain.from_iterable(dicts))) <= {str}:
            return False
        lists = [value for value in values if type(value) is list]
        values = list(chain(*lists, *map(dict.values, dicts)))
    return False


class PageRequest(msgspec.Struct, array_like=True, frozen=True):
    """Asks for one page of a SELECT's result: the part that comes from about `rows` rows of its table.

    `after` is the `next` of the previous page, which must have been read at the same timestamp. With a `shard`, only
    that shard's rows of the table count, and the last page has END_OF_SHARD as its `next`.

    The pages of a *spooled* result are not computed again, but wait in files on a node's disk.
    """

    rows: int
    after: bytes = b""
    shard: str = ""
    will_close: bool = False  # a spooled result stays after its last page, until the client deletes it
    only_keeps: bool = False  # it wants no rows yet, and restarts the idle time of a spooled result


END_OF_SHARD = b"\0"  # see `PageRequest`
SPOOLED = b"\1"  # begins the cursor of a result that a node keeps on disk; asking for 0 rows deletes that
FIRST_EXTENSION_TYPE_ID = 2_147_480_000  # the types of extensions have object ids from here on
TYPE_BY_ID = "txstore_type_"  # followed by its id, this names a type of a user in a query, even after a rename
LEFT_OUT = "01X01"  # the sqlstate of the warning that the catalogs lack an object
FIRST_TYPE_ID = 1 << 30  # every type with a lower object id is built in


class TimeSettings(msgspec.Struct, array_like=True, frozen=True):
    """Holds the TimeZone (zones.py), DateStyle and IntervalStyle of an SQL session, as PostgreSQL shows them. An empty
    one stands for UTC, for "ISO, MDY", or for "postgres"."""

    zone: str = ""
    date_style: str = ""
    interval_style: str = ""

    @property
    def shows_iso_dates(self) -> bool:
        return self.date_style[:3] in ("", "ISO")


DEFAULT_TIMES = TimeSettings()
DEFAULT_DATABASE = namespaces.DEFAULT_DATABASE


class StatementContext(msgspec.Struct, frozen=True, omit_defaults=True, cache_hash=True):
    """Holds what gives a statement's text its meaning, and so is part of the key of its plan."""

    database: str = DEFAULT_DATABASE
    namespace: str = ""  # set by SQL sessions, so that they never reach a new database with the same name
    search_path: tuple[str, ...] = ("public",)  # the names of schemas, with the user's name in place of "$user"
    checks_bodies: bool = True  # the setting check_function_bodies
    settings: tuple[tuple[str, str], ...] = ()  # those of CONTEXT_SETTINGS that the session has changed
    temp_schema: str = ""  # that of the SQL session, which is also on the search path (temporary.py)
    refilled: str = ""  # the statement may write the materialized view with this SQL name
    role: str = ""  # as after SET ROLE
    role_id: int = ADMIN  # the node sets this to the id of current_user, and the next one to that of session_user
    session_role_id: int = ADMIN
    is_definer: bool = False  # the node keeps `role_id`, which owns a SECURITY DEFINER function or a refilled view
    is_mover: bool = False  # it is exempt from its database's `DatabaseAccess`; that needs the cluster secret


DEFAULT_CONTEXT = StatementContext()
TRIGRAM_THRESHOLDS = {  # the settings of pg_trgm, with their defaults
    "pg_trgm.similarity_threshold": "0.3",
    "pg_trgm.word_similarity_threshold": "0.6",
    "pg_trgm.strict_word_similarity_threshold": "0.5",
}
LOCALE_SETTINGS = ("lc_monetary", "lc_numeric", "lc_time")
SEARCH_CONFIGURATION = "default_text_search_config"
# Only functions and operators of the embedded PostgreSQL read these settings, which have these defaults.
CONTEXT_SETTINGS = {
    **TRIGRAM_THRESHOLDS,
    **dict.fromkeys(LOCALE_SETTINGS, "C"),
    SEARCH_CONFIGURATION: "pg_catalog.english",
}


def writes_dollars(lc_monetary: str) -> bool:
    """Returns whether the type money has the same texts under this locale as under C, in which the store keeps them."""
    return lc_monetary.partition(".")[0] in ("C", "POSIX", "en_US")


class RandomSeed(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Decides the random values of a statement, so that it draws the same ones if it runs again.

    `for_numbers` seeds random(), and `for_secrets` the values that must not be guessed or repeated, such as UUIDs. The
    gateway chooses each part that is empty. `clock_readings` has what clock_timestamp() has returned before the
    statement used a table, in microseconds since 1970.
    """

    for_numbers: str = ""
    for_secrets: str = ""
    clock_readings: tuple[int, ...] = ()

    @property
    def parts(self) -> list[str]:
        return [self.for_numbers, self.for_secrets]

    def completed(self, fresh: str) -> RandomSeed:
        return RandomSeed(self.for_numbers or fresh, self.for_secrets or fresh, self.clock_readings)

    def without_secrets(self) -> RandomSeed:
        """Returns the part that a client may choose."""
        return RandomSeed(self.for_numbers)


NO_SEED = RandomSeed()


class Isolation(Enum):
    """Lists the isolation levels under PostgreSQL's names (docs/architecture/transactions.md#isolation-levels)."""

    READ_COMMITTED = "read committed"
    REPEATABLE_READ = "repeatable read"
    SERIALIZABLE = "serializable"


class CopyPart(msgspec.Struct, array_like=True, frozen=True):
    """Marks an INSERT that adds `rows` rows of a COPY. Constraints over other rows are checked after the last one."""

    rows: int
    is_last: bool


class Origin(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Tells the audit log by which way and from which network address a request has come.

    `by` names the sender. For a user of the web server or the SQL server, a node finds that out itself. `host` is
    the number of the first node of the sender's host, if it is one of the cluster's.
    """

    via: str
    address: str
    by: str = ""
    host: int = 0


class Statement(msgspec.Struct, array_like=True):
    """One SQL statement of a request, with its parameters and with all else that decides how it runs.

    `params` is a list for `$1` and `?`, or a dict for `:name`. The request fails unless the statement's row count is
    `expect_rows`, which is -1 if any count is fine.

    With `from_json`, bytes may be given as base64, and a large result comes back as JSON text. `is_internal` marks a
    statement that the calling program adds to a user's request: it may change reserved tables, and may differ between
    repeats under one idempotency key.

    With `in_pages`, the embedded PostgreSQL runs the statement in place of the shards, page by page where it can. The
    gateway sets that for an INSERT with a long key, and for a statement that is too large for the shards.

    `is_restore` marks rows or definitions from a backup. They were accepted once, so they skip some checks that new
    ones must pass. That needs the cluster secret.

    If it `appends_timestamp`, the gateway draws a timestamp from the oracle, and appends it to the list `params`. The
    first statement's `lock_timeout_ms`, unless it is 0, limits each wait of the request for a lock (55P03).

    Three fields serve PostgreSQL's protocol. With `as_text`, parameters and results are PostgreSQL's texts. If it
    `is_described`, the statement does not run, and its result has a `description`. `times` says how it reads and shows
    times.

    Unless `settings` is None, the node takes `times` and the search path from the database's settings, and then from
    these pairs of a name and a value. REST and loads, which have no session, use that.

    `now_us` and `statement_us` are the times at which its transaction and it began, in microseconds since 1970. The
    gateway chooses those that are 0. `session` is a JSON object with the SQL session's settings, advisory locks and
    values of sequences, for functions such as current_setting (nodes/postgres/setup/60-session.sql).
    """

    sql: str
    params: Params = []
    expect_rows: int = -1
    from_json: bool = False
    is_internal: bool = False
    in_pages: bool = False
    page: PageRequest | None = None
    as_text: bool = False
    is_described: bool = False
    context: StatementContext = DEFAULT_CONTEXT
    appends_timestamp: bool = False
    times: TimeSettings = DEFAULT_TIMES
    is_restore: bool = False
    now_us: int = 0
    statement_us: int = 0
    session: str = ""
    lock_timeout_ms: int = 0
    may_spool: bool = False  # a large result may have a `next`, even without a `page`
    isolation: Isolation = Isolation.SERIALIZABLE  # that of the first statement holds for its request or call
    lacks: tuple[str, ...] = ()  # a node sets this to the rights that the sender does not have
    # This is what an earlier run has taken from each sequence, by its id: the last value and `is_called` before that,
    # and the number of values.
    drawn: dict[int, tuple[int, bool, int]] | None = None
    writes: bool = False  # it is a SELECT that has turned out to write or lock, as through a function
    fires_triggers: bool = False  # in place of its text, the deferred triggers run with its `session`
    random_seed: RandomSeed = NO_SEED  # a statement that runs again draws the same values
    copy_part: CopyPart | None = None
    is_copy: bool = False  # it is a COPY of `load` or `unload` (nodes/gateway/copy_requests.py)
    cluster_rows: dict[str, str] | None = None  # the rows of statistics views, as `ClusterRows.sets`
    application: str = ""  # the application_name of its SQL session, for the statistics
    begins_one_change: bool = False  # a mover's DDL is planned together with the rest of its request, which is faster
    origin: Origin | None = None  # a node sets this
    settings: tuple[tuple[str, str], ...] | None = None


class Request(msgspec.Struct, array_like=True):
    """Describes a one-shot transaction: its statements run in order and commit together, in a single call.

    Its `conditions` run last, under locks, and have no results. Each expects a lease of the named lock that its first
    parameter names, and otherwise fails with LockLost.
    """

    statements: list[Statement]
    timeout_ms: int = 10_000
    read_only: bool | None = None  # None means read-only if all statements are SELECTs
    key: str = ""  # the idempotency key, a UUID; a request happens at most once per key
    as_of: str = ""  # reads the past at a timestamp, "-5s", or an ISO 8601 time (nodes/gateway/dispatch/as_of.py)
    max_staleness_ms: int = 0  # lets a request of SELECTs see data this old, so that nearby replicas can answer
    session_token: int = 0  # comes from a reply; this request sees everything that the earlier one read or wrote
    conditions: list[Statement] = []
    load_ts: int = 0  # for a batch of a bulk load (txstore/client/loading.py): the commit timestamp of its first one
    needs_snapshot_ts: bool = True  # False saves a round trip, but the reply's `ts` may be outdated for other rows
    held_locks: list[str] = []  # claims of the caller's named locks, for the deadlock detector (lock_table.py)


class NamedLockWait(msgspec.Struct, array_like=True, frozen=True):
    """Tells the deadlock detector that a transaction's client waits for the named lock `name`.

    The lock has the claims `holders`. If the client `is_queued`, it could share the lock with them, and only stands
    behind another waiter.
    """

    name: str
    holders: list[str]
    is_queued: bool


class OpenTxnInfo(msgspec.Struct, array_like=True, frozen=True):
    """Describes an interactive transaction that has just begun.

    It is rolled back after `idle_ms` without a call, or `lifetime_ms` after it began.
    """

    id: str
    idle_ms: int
    lifetime_ms: int


class Column(msgspec.Struct, array_like=True, frozen=True):
    """Describes a result column. `type` is an SQL type, named as in docs/reference/sql.md. An enum, a composite type, a
    row type or a domain, and an array of one, also have PostgreSQL's `type_id`. That of a user's type is at least
    FIRST_TYPE_ID. `modifier` is PostgreSQL's code for a length or a precision. An anonymous record, and an array of
    such, has its `fields` if the statement shows their types."""

    name: str
    type: str
    type_id: int = 0
    modifier: int = -1
    fields: tuple[Column, ...] = ()


class Description(msgspec.Struct, array_like=True, frozen=True):
    """Lists the types of a statement's `parameters`. If it `reads_catalogs`, it uses only PostgreSQL's own tables.
    `type_ids` maps the positions of parameters to their `type_id` (see `Column`), if they have one."""

    parameters: list[str]
    reads_catalogs: bool
    type_ids: dict[int, int] = {}
    only_changes_session: bool = False  # it has effects (effects.py), and uses no object of a user
    may_have_effects: bool = False  # it runs code of a user, uses a sequence, or has effects


class Result(msgspec.Struct, array_like=True):
    """Holds one statement's result. `row_count` counts the rows that a SELECT returned or another statement changed.
    For a statement `from_json`, `json` may hold the whole result instead of the other fields
    (txstore/protocol/json_values.py). If the statement has asked for a page, `next` is the cursor of the following one,
    or b"" after the last."""

    columns: list[Column] = []
    rows: list[list[Value]] = []
    row_count: int = 0
    json: bytes = b""
    next: bytes = b""
    description: Description | None = None
    effects: list[Effect] = []  # only for a statement with a `session`
    tag: str = ""  # replaces the command tag that follows from the text
    notices: list[dict[str, str]] = []  # of RAISE: severity, sqlstate, message, and details as in an error


Results = Any
"""A message accepts a list of `Result`, or the same list as a `msgspec.Raw` that a worker process has
encoded."""


class Reply(msgspec.Struct, array_like=True):
    """Answers a committed or read-only request. A timestamp is 0 if none was drawn.

    `id` is that of the transaction, or "" for a read without one. `shards` are those that it has used, and `ts` is the
    timestamp of what it has read.

    With `results_lost`, the request committed but its answer was lost, so `results` and `shards` are empty. With
    `repeated`, this is the reply of an earlier request under the same key, possibly without its results.
    """

    id: str
    state: TxnState
    commit_ts: int
    attempts: int
    shards: list[str]
    results: list[Result]
    ts: int = 0
    results_lost: bool = False
    repeated: bool = False

    @property
    def session_token(self) -> int:
        """A request with this token sees everything that this one read or wrote. A token of 0 has no effect."""
        return max(self.commit_ts, self.ts)


class TxnStatus(msgspec.Struct, array_like=True):
    """Reports the `state` and `outcome` of a transaction id or idempotency key.

    `transaction` is the id that committed under a key. A missing record is conclusive only for requests that were first
    sent after the oracle timestamp `known_since`.
    """

    id: str
    state: TxnState
    outcome: TxnOutcome
    commit_ts: int = 0
    reason: str = ""
    transaction: str = ""
    known_since: int = 0


class CommitsPage(msgspec.Struct, array_like=True):
    """Holds one page of a commit group's commits, as `ids` by commit timestamp. A page may be empty although more
    follow; `next` is the cursor of the next page, or "" after the last. The commit group has forgotten transactions
    that began at or before the timestamp `known_since`."""

    ids: dict[int, str]
    next: str = ""
    known_since: int = 0


class TableColumn(msgspec.Struct, array_like=True, frozen=True):
    """Describes one column of a table.

    `default_sql` is the expression of the default, and `default` its value if that is a constant. If `default_is_now`,
    a new row gets its transaction's time.
    """

    name: str
    type: str
    nullable: bool
    has_default: bool = False
    default: Value = None
    default_is_now: bool = False
    default_sql: str = ""


class TableInfo(msgspec.Struct, array_like=True, frozen=True):
    """Describes a table. Its `version` grows when the definition changes.

    `primary_key` and `shard_by` list column names in order, and `checks` lists the names of constraints.
    """

    name: str
    version: int
    columns: list[TableColumn]
    primary_key: list[str]
    shard_by: list[str]
    checks: list[str] = []


class SchemaObject(msgspec.Struct, array_like=True, frozen=True):
    """Describes an object of the schema: a table, index, primary key, sequence, foreign key, view, type, domain or
    schema. The statements of `script` create it as `sql_name`, after the objects whose names it `needs`. A table's
    script lacks SHARD BY, and an index needs its table first."""

    id: int
    name: str
    kind: str
    version: int
    sql_name: str
    script: str
    needs: list[str]
    shard_by: list[str]
    namespace: str = ""  # only a database has this, and the names of its objects begin with it
    privileges: Privileges = NO_GRANTS
    is_old: bool = True  # a version before 0.6.0 has described it, so its script may need a conversion

    @property
    def local_name(self) -> str:
        return namespaces.local_name(self.name)


class DatabaseAccess(StrEnum):
    """Says what users may change in a database that is being moved (nodes/sql/access.py). The values are stored."""

    OPEN = "open"
    FOLLOWED = "keeps schema"  # the source follows it; releases have stored this value
    CLOSED = "closed"  # the source takes the writes


class DatabaseInfo(msgspec.Struct, array_like=True, frozen=True):
    """Describes a database. `settings` are the defaults of its SQL sessions. namespaces.py explains the `namespace`.

    Until its `access` is OPEN, `move` is the name of the move that has created it. `role_settings` has the defaults
    from ALTER ROLE … IN DATABASE, by the roles' ids.
    """

    name: str = DEFAULT_DATABASE
    namespace: str = ""
    allows_connections: bool = True
    settings: dict[str, str] = {}
    access: DatabaseAccess = DatabaseAccess.OPEN
    move: str = ""
    role_settings: dict[int, dict[str, str]] = {}


class ShardInfo(msgspec.Struct, array_like=True, frozen=True):
    """Describes a shard: which rows it has, and where it is.

    `slots` are its ranges of hash slots, each as the first and the last. `s0` holds the catalog and has none. `members`
    are the nodes with a replica. `leader` is the answering node's view, or 0 if it knows no leader.
    """

    name: str
    slots: list[tuple[int, int]]
    members: list[int]
    leader: int = 0


class Leadership(msgspec.Struct, array_like=True, frozen=True):
    """Says that the node `leader` leads the group in `epoch`, which is Raft's term or Paxos's ballot."""

    group: str
    leader: int
    epoch: int


class NodeRemovals(msgspec.Struct, array_like=True, frozen=True):
    """Lists the nodes that are `leaving` the cluster, and those that are `removed`, which have left.

    `leaving` maps each node to its successor, or to 0 for any node with room.
    """

    leaving: dict[int, int]
    removed: list[int]


# -- traces of transactions (nodes/recorders/trace.py)


class TxnFilter(StrEnum):
    """Selects one of the lists of transactions that the nodes remember."""

    NEWEST = "newest"
    SLOW = "slow"
    ABORTED = "aborted"
    IN_DOUBT = "in_doubt"

    __repr__ = str.__repr__  # users see a plain string


FILTERS = tuple(member.value for member in TxnFilter)  # a filter from a user must be one of these


MAX_TRANSACTIONS = 200  # on one page
MAX_ANNOTATIONS = 500  # in one message


class StatementText(msgspec.Struct, array_like=True):
    """Holds a statement with the types of its parameters, but not their values."""

    sql: str
    params: list[str] = []
    plan: str = ""  # see nodes/sql/outline.py


class TimingKind(StrEnum):
    """Says what a `StatementTiming` has measured."""

    STATEMENT = "statement"  # of an interactive transaction
    ONE_SHOT = "one-shot"  # a request, which runs and commits in one go
    REMAINING = "remaining"  # all statements for whose texts there was no room
    COMMIT = "commit"
    IDLE = "idle"  # a pause of the client that no statement has followed


class StatementTiming(msgspec.Struct, array_like=True, gc=False):
    """Says where the time of `count` runs of a statement went, in microseconds on its gateway's clock.

    The first run began at `begun_us`. The last ended at `ended_us`, which is 0 while it runs. The other times are sums:
    the client was idle for `idle_us` before the runs, and they took `busy_us`, which includes `planning_us` and
    `lock_us`. Waits on several shards at once are added up, so `lock_us` can exceed `busy_us`.
    """

    kind: TimingKind
    sql: str
    begun_us: int
    ended_us: int = 0
    count: int = 1
    idle_us: int = 0
    busy_us: int = 0
    planning_us: int = 0
    lock_us: int = 0

    def add(self, later: StatementTiming) -> None:
        self.ended_us = max(self.ended_us, later.ended_us)
        self.count += later.count
        self.idle_us += later.idle_us
        self.busy_us += later.busy_us
        self.planning_us += later.planning_us
        self.lock_us += later.lock_us


class TableLockCount(msgspec.Struct, array_like=True, frozen=True):
    """Counts the `keys` or prefixes of a table that are locked in one `mode` (nodes/core/locks.py).

    0 means that the whole table is locked.
    """

    table: str
    mode: str
    keys: int


class InDoubtParticipant(msgspec.Struct, array_like=True, frozen=True):
    """Describes a shard that has voted yes in a two-phase commit, and does not know the outcome yet.

    Its leader `node` has waited `for_ms`, and holds the `locks`. `waiting` lists up to twenty of the `waiting_count`
    transactions that wait for these.
    """

    shard: str
    node: int
    for_ms: int
    locks: list[TableLockCount]
    waiting: list[str]
    waiting_count: int = 0


class DecisionInfo(msgspec.Struct, array_like=True):
    """Describes a coordinator group's decision to commit or abort a transaction.

    The group chose it in `ballot` at `slot` of its log ("" and 0 if no node remembers them). `held_by` lists the
    `members` that report having applied it.
    """

    commit_group: str
    commit: bool
    commit_ts: int
    reason: str
    ballot: str
    slot: int
    held_by: list[int]
    members: list[int]
    participants: list[str] = []


class TxnSummary(msgspec.Struct, array_like=True):
    """Summarizes one attempt. Times are microseconds on the clock of the node `gateway`, or 0 if still to come.

    `state` is ACTIVE, COMMITTED or ABORTED, or UNDECIDED if no answering node knows. `cause` and `code`
    (txstore.errors) explain an abort, and `retried_as` is the next attempt's id. `omitted` counts the statements that
    were not kept. `in_doubt` maps each shard that awaits the outcome to the milliseconds since it prepared. The filter
    in_doubt fills only the id, gateway, times, known `shards`, `in_doubt`, `prepared` and the `decision`.

    Only a `Trace` has the `timings`, and the `comment` of the first statement that had one (sqlcommenter.py).
    """

    id: str
    gateway: int
    state: TxnState
    begun_us: int
    ended_us: int = 0
    attempt: int = 1
    shards: list[str] = []
    statements: list[StatementText] = []
    omitted: int = 0
    commit_ts: int = 0
    code: str = ""
    cause: str = ""
    retried_as: str = ""
    in_doubt: dict[str, int] = {}
    prepared: list[InDoubtParticipant] = []
    decision: DecisionInfo | None = None
    timings: list[StatementTiming] = []
    comment: str = ""
    namespaces: tuple[str, ...] = ("",)  # those of the databases of its statements (namespaces.py)

    @property
    def duration_us(self) -> int:
        """Returns 0 while the transaction is running."""
        return max(0, self.ended_us - self.begun_us) if self.ended_us else 0


class TxnSummaryPage(msgspec.Struct, array_like=True):
    """Holds one page of a list of transactions.

    Pass `next` as `after` for the next page; it is "" on the last. `since_us` maps each node to the time since which
    its records are complete. `unreachable` lists the nodes that did not answer.
    """

    transactions: list[TxnSummary]
    next: str = ""
    since_us: dict[int, int] = {}
    unreachable: list[int] = []


class TraceStep(msgspec.Struct, array_like=True):
    """Records one step of a transaction (nodes/core/trace_events.py), timed by the clock of `node`. `group` is ""
    for the gateway. `node` is 0 for a program's annotation, which uses the program's clock."""

    at_us: int
    node: int
    group: str
    step: str
    detail: dict[str, Any] = {}


class TraceAnnotation(msgspec.Struct, array_like=True, frozen=True):
    """A step that a program adds to the trace of the transaction `id`.

    It says that `group`, such as a database, took the `step` at `at_us` (microseconds since 1970).
    """

    id: str
    at_us: int
    step: str
    group: str
    detail: str = ""


class Trace(msgspec.Struct, array_like=True):
    """Collects all records of an id. `status` is None if its commit group did not answer. An id without steps may be
    older than `since_us`, or known only to an `unreachable` node (see TxnSummaryPage)."""

    id: str
    status: TxnStatus | None
    transaction: TxnSummary | None
    steps: list[TraceStep]
    since_us: dict[int, int] = {}
    unreachable: list[int] = []
