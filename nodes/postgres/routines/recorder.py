"""Records what PostgreSQL reports while a statement runs the code of users.

The reports are notices (client/sandbox.py): the plan of each nested statement, and messages from our functions in
setup/. dependencies.py turns them into scans. A plan's *shape* is its tree without constants and estimates, so a
statement in a loop has one shape and many *executions*. A *version* is a row that the statement has tried to write.

*Invariant*: every plan that uses a table is reported before it runs, even if it fails. A plan with parameters is made
anew for their values, or else holds for all values. No other plan outlives the run (reuse.py).

Code can forge the report of a version, but that only makes the store read more rows. The reports of probes
(nested_privileges.py), table locks and events count only if their stack shows that our own function has sent them.
See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

import re

import msgspec

from nodes.postgres.client.connection import PostgresConnection
from nodes.postgres.client.sandbox import PARSED, PLANNED, Sandbox, is_raised_by, relations_in, utility_of
from nodes.postgres.planning.time_input import tried_types
from nodes.postgres.routines.locking import TableLockRequest
from nodes.postgres.routines.reuse import NestedStatements, has_system_columns
from nodes.sql.gather.nested import Execution
from txstore.errors import truncate_message

SAVEPOINT = "code"
START_SQL = f"SAVEPOINT {SAVEPOINT}"  # comes last before the statement

MAX_EXACT_BYTES = 16 << 20  # of plans; beyond this their constants are dropped, so that whole tables are read
EXECUTION_BYTES = 700  # each execution counts as this much, so about 20,000 are examined
MAX_BYTES = 64 << 20  # of all reports; beyond this, the code is refused
MAX_VERSIONS = 20_000
MAX_VERSION_BYTES = 16 << 20
BULK_REPORTS = 1_000  # of rows or of plans; so many cost more than the rest of a run
MAX_NOTICE_BYTES = 256 << 10

# These are the SQLSTATEs of our functions' reports.
_VERSION = "TX002"  # see setup/40-routines.sql
_EVENT = "TX004"  # see setup/40-routines.sql
_TABLE_LOCK = "TX006"  # see setup/43-locks.sql
_PROBE = "TX010"  # see setup/42-probes.sql
_STOPPED_WRITE = "TX011"  # see setup/42-probes.sql
_REFRESH = "TX013"  # see setup/40-routines.sql
# This maps the functions that send that last report to those that then run its statement.
_REFRESHING = {"txstore_refresh": "txstore_refresh", "txstore_truncation": "txstore_truncate"}

_VALUE = re.compile(r":constvalue \d+ \[[^\]]*+\]")
_ESTIMATE = re.compile(r" :(?:location|stmt_len|[a-z.]*(?:startup_cost|total_cost|plan_rows)) [-+.\de]+")
_SCAN = re.compile(r"\{(?:SEQ|INDEX|INDEXONLY|BITMAPHEAP|TID|TIDRANGE|SAMPLE)SCAN ")
_SETS_CONSTRAINTS = "CONSTRAINTSSETSTMT"
_INSERT = "{QUERY :commandType 3 "
_DELETE = re.compile(r" :operation [45] ")  # or MERGE
_FUNCTION = re.compile(r" :funcid (\d+) ")

# These are PostgreSQL's ids of the functions.
NEXTVAL = {"1574"}
SETVAL = {"1576", "1765"}


def functions_in(tree: str) -> set[str]:
    """Returns the ids of the functions that a printed tree calls. An identity column counts as a call of nextval."""
    return {*_FUNCTION.findall(tree), *(NEXTVAL if "{NEXTVALUEEXPR " in tree else ())}


def has_one_scan(plan: str) -> bool:
    return len(_SCAN.findall(plan)) == 1


def has_scan(plan: str) -> bool:
    """Returns whether a printed plan reads a table."""
    return _SCAN.search(plan) is not None


def _is_run_by(function: str, stack: str) -> bool:
    """Returns whether this function of ours seems to run a statement. A line break in a name can forge that."""
    return stack.partition("\nPL/pgSQL function ")[2].startswith(f"{function}(")


class Recorder(Sandbox):
    """A sandbox that lets code use tables, and records which rows it reads and writes.

    - `plans` maps each shape to the constants of its executions, or to None if it scans no table or needs whole ones.
    - `versions` has the table's id and the text of each row that it writes to the `reported` tables, or is None if
      they were too many.
    - `functions` has the ids of the functions that were called.
    - `physical` has the queries with system columns or TABLESAMPLE.
    - `inserts` has the parse trees with an INSERT, if the run `keeps_inserts`.
    - `query` is the parse tree of the client's own statement, and `own_shape` the shape of its plan.
    - `refreshed` maps the ids of the tables that triggers have refreshed or truncated to these statements.
    - `altered` has the ids of the sequences that DDL has changed.
    - `refilled` has those of the tables whose rows an ALTER may give other values each time, as in a new serial
      column. It maps each to whether the run had rows of it.
    - `modes` has True if the code has deferred constraints, and False if it has made some immediate (modes.py).
    - `notices` has the messages for the client.
    - `nested` gets the trees within code, if their plans might outlive the run.
    - `readings_before` says for each shape how many `clock_readings` came before its first execution. The connection
      adds to that list during the run.
    """

    def __init__(self, clock_readings: list[int]) -> None:
        super().__init__()
        self.plans: dict[str, dict[tuple[str, ...], Execution] | None] = {}
        self._clock_readings = clock_readings
        self.readings_before: dict[str, int] = {}
        self.readings_before_writes: int | None = None  # the same for the first version
        self.is_last_plan_new = False
        self.query = ""
        self.own_shape = ""
        self.nested: NestedStatements | None = None
        self.modes: set[bool] = set()
        self.planners: dict[str, set[str]] = {}  # the ids of the roles that have made each plan, or "" without a probe
        self.inserted: set[str] = set()  # the ids of the probed tables on which an INSERT has begun
        # The role and the number that a probe has reported for the plan that will follow. The key is the length of the
        # stack, because planning may call a function, whose own plans are then reported first.
        self._planning: dict[int, tuple[str, int]] = {}
        self.table_lock: TableLockRequest | None = None  # the first one whose outcome is unknown
        self.stopped_write: tuple[str, str] | None = None  # the id of its table, and its digest (withholding.py)
        self.functions: set[str] = set()
        self.physical: set[str] = set()
        self.keeps_inserts = False
        self.inserts: set[str] = set()
        self.reported: set[str] = set()  # the ids of these tables' entries; others may have kept their CHECKs too
        self.versions: list[tuple[str, str]] | None = []
        self.notices: list[dict[str, str]] = []
        self.refusal = ""  # the first feature that one of our functions has refused
        self.changes_schema = False
        self.altered: set[str] = set()
        self.refilled: dict[str, bool] = {}
        self.refreshed: dict[str, str] = {}
        self.may_refresh = True
        self.has_generic_scans = False
        self._plan_count = self._scan_count = 0
        self._is_exact = True  # if this is false, all further plans need whole tables
        self._bytes = self._version_bytes = self._notice_bytes = 0
        self.tried_types: set[str] = set()  # see planning/time_input.py

    @property
    def is_bulk(self) -> bool:
        """Returns whether the run has written so many rows, or run so many statements, that reports are costly."""
        return self.versions is None or max(len(self.versions), self._plan_count) > BULK_REPORTS

    @property
    def may_have_deleted(self) -> bool:
        return bool(self.refreshed) or any(map(_DELETE.search, self.plans))

    @property
    def repeats_scans(self) -> bool:
        return self._scan_count > BULK_REPORTS // 10

    @property
    def has_overflowed(self) -> bool:
        """Returns whether the reports were too many to keep their details."""
        return self.versions is None or self._bytes > MAX_EXACT_BYTES

    def forget_plans(self, positions: set[int]) -> None:
        """Drops the plans at these positions, which have never run."""
        for shape in [shape for at, shape in enumerate(self.plans) if at in positions]:
            del self.plans[shape], self.planners[shape], self.readings_before[shape]

    def on_tree(self, title: str, tree: str, stack: str) -> str:
        if title == PARSED and not stack:
            self.query = self.query or tree
        if stack and self.nested is not None:
            self.nested.on_tree(title, tree)
        if title == PARSED and self.keeps_inserts and _INSERT in tree and tree not in self.inserts:
            self.inserts.add(tree)
            self._bytes += len(tree)
        if title == PLANNED:
            self._on_plan(tree, stack)
        elif utility_of(tree) == "CALLSTMT":  # its arguments have no plan
            self.functions.update(_FUNCTION.findall(tree))
        elif utility_of(tree) == _SETS_CONSTRAINTS and _is_run_by("txstore_set_constraints", stack):
            self.modes.add(" :deferred true}" in tree)
            return ""
        if self._bytes > MAX_BYTES:
            return "code that runs so many different statements: split its work"
        return super().on_tree(title, tree, stack)

    def _on_plan(self, tree: str, stack: str) -> None:
        """Records a plan under its shape, with the constants of this execution."""
        self.functions |= functions_in(tree)
        self.tried_types |= tried_types(tree)
        if not relations_in(tree):
            return
        shape = _ESTIMATE.sub("", _VALUE.sub(":constvalue 1 [ 0 ]", tree))
        self.is_last_plan_new = shape not in self.plans
        if not stack and self.is_last_plan_new:
            self.own_shape = shape
        elif shape == self.own_shape:
            self.own_shape = ""  # it now also stands for a nested statement
        self._bytes += len(shape) if self.is_last_plan_new else 0
        role, planning = self._planning.pop(len(stack), ("", 0))
        self.planners.setdefault(shape, set()).add(role)
        self.readings_before.setdefault(shape, len(self._clock_readings))
        executions = self.plans.setdefault(shape, {})
        scans = has_scan(shape)
        self._plan_count += 1
        self._scan_count += scans
        self.has_generic_scans |= scans and ":paramkind 0 " in shape  # it has parameters instead of values
        if not self._is_exact or self._bytes > MAX_EXACT_BYTES or not scans:
            self.plans[shape] = None
        elif executions is not None and (values := tuple(_VALUE.findall(tree))) not in executions:
            executions[values] = Execution(planning, len(self._clock_readings))
            self._bytes += EXECUTION_BYTES + sum(map(len, values))

    def _on_query(self, tree: str, stack: str) -> str:
        if has_system_columns(tree) and tree not in self.physical:
            self.physical.add(tree)
            self._bytes += len(tree)
        return ""

    def _on_utility(self, utility: str, stack: str) -> str:
        if not self._is_refreshing(stack):
            return super()._on_utility(utility, stack)
        return "" if self.may_refresh else "REFRESH or TRUNCATE in a trigger that needs so many rows: do it afterwards"

    def _is_refreshing(self, stack: str) -> bool:
        """Returns whether a statement is one of the _REFRESHING functions. No other one with the same start of its
        stack is valid.
        """
        starts = [f'SQL statement "{sql}"\nPL/pgSQL function ' for sql in self.refreshed.values()]
        return stack.startswith(tuple([f"{start}{name}(" for start in starts for name in _REFRESHING.values()]))

    def on_refusal(self, feature: str, stack: str) -> str:
        """Only notes the refusal. The run goes on, because it may only have lacked rows."""
        self.refusal = self.refusal or feature
        return ""

    def on_message(self, fields: dict[str, str]) -> None:
        super().on_message(fields)
        stack = fields.get("where", "")
        if fields["sqlstate"] == _PROBE and is_raised_by("txstore_planner", stack):
            # Without the probe's own line, its stack is that of the plan which will follow.
            self._planning[len(stack.partition("\n")[2])] = fields["message"], int(fields["more"])
        elif fields["sqlstate"] == _TABLE_LOCK and is_raised_by("txstore_lock_table", stack):
            self.table_lock = self.table_lock or msgspec.json.decode(fields["message"], type=TableLockRequest)
        elif fields["sqlstate"] == _STOPPED_WRITE and is_raised_by("txstore_stop_write", stack):
            self.stopped_write = self.stopped_write or (fields["message"], fields["more"])
        elif fields["sqlstate"] == _PROBE and is_raised_by("txstore_inserting", stack):
            self.inserted.add(fields["message"])
        elif fields["sqlstate"] == _REFRESH and any(is_raised_by(name, stack) for name in _REFRESHING):
            self.refreshed[fields["message"]] = fields["more"]
        elif fields["sqlstate"] == _VERSION:
            self._on_version(fields.get("more", ""), fields.get("message", ""))
        elif not fields["sqlstate"].startswith("TX") and self._notice_bytes < MAX_NOTICE_BYTES:
            self.notices.append({name: truncate_message(value) for name, value in fields.items()})
            self._notice_bytes += sum(map(len, self.notices[-1].values()))
            if self._notice_bytes >= MAX_NOTICE_BYTES:
                message = "the statement's further notices are left out"
                self.notices.append({"severity": "WARNING", "sqlstate": "01000", "message": message})

    def _on_version(self, table: str, record: str) -> None:
        if self.versions is None or table not in self.reported:
            return
        if not self.versions:
            self.readings_before_writes = len(self._clock_readings)
        self.versions.append((table, record))
        self._version_bytes += len(record)
        if len(self.versions) > MAX_VERSIONS or self._version_bytes > MAX_VERSION_BYTES:
            self.versions = None


class BeforeCode(Sandbox):
    """Judges the reports of a pipeline up to START_SQL, and then hands the connection over to the `recorder`.

    The results of the earlier commands would not tell that moment, because libpq delivers notices ahead of them.
    """

    def __init__(self, connection: PostgresConnection, recorder: Recorder) -> None:
        super().__init__()
        self._connection = connection
        self._recorder = recorder

    def on_tree(self, title: str, tree: str, stack: str) -> str:
        if not stack and utility_of(tree) == "TRANSACTIONSTMT" and f" :savepoint_name {SAVEPOINT} " in tree:
            self._connection.sandbox = self._recorder
        return super().on_tree(title, tree, stack)


class EventRecorder(Sandbox):
    """Collects the events of deferred triggers. No code of users runs meanwhile."""

    def __init__(self) -> None:
        super().__init__()
        self.events: list[str] = []

    def on_message(self, fields: dict[str, str]) -> None:
        if fields["sqlstate"] == _EVENT and is_raised_by("txstore_event", fields.get("where", "")):
            self.events.append(fields["message"])
