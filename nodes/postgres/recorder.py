"""Records what PostgreSQL reports while a statement runs the code of users (decision 021).

*Invariant*: every plan that uses a table is reported before it runs, even if it fails. Plans with parameters are made
anew for their values, and no cached plan outlives the statement.

Code can forge the other reports. That only makes the store read more rows, or replay what the block could run anyway.
"""

from __future__ import annotations

import re

from nodes.postgres.bodies import SCHEMA_CHANGES
from nodes.postgres.grants import is_on_database
from nodes.postgres.sandbox import PLANNED, Sandbox, is_raised_by, relations_in, user_frames, utility_of
from txstore.errors import NotSupported, truncate_message
from txstore.protocol.lexer import split_statements

MAX_EXACT_BYTES = 16 << 20  # of plans; later ones only tell their tables
EXECUTION_BYTES = 700  # so about 20,000 executions are examined
MAX_BYTES = 64 << 20
MAX_VERSIONS, MAX_VERSION_BYTES = 20_000, 16 << 20
MAX_NOTICE_BYTES = 256 << 10

# PostgreSQL reads the literal 'now' by its own clock, which differs in each run.
OWN_TIMES_SQL = "SELECT " + ", ".join(
    [f"pg_catalog.encode(pg_catalog.{type}_send('now'), 'hex')" for type in ("timestamptz", "timestamp", "time")]
)

_VERSION, _STATEMENT, _EVENT = "TX002", "TX003", "TX004"  # see setup/40-routines.sql
_PROBE = "TX010"  # see setup/42-probes.sql
_VALUE = re.compile(r":constvalue \d+ \[[^\]]*+\]")
_ESTIMATE = re.compile(r" :(?:location|stmt_len|[a-z.]*(?:startup_cost|total_cost|plan_rows)) [-+.\de]+")
_SCAN = re.compile(r"\{(?:SEQ|INDEX|INDEXONLY|BITMAPHEAP|TID|TIDRANGE|SAMPLE)SCAN ")
_FUNCTION = re.compile(r" :funcid (\d+) ")
_NO_SCHEMA_CHANGE = re.compile(
    r"VARIABLE|CONSTRAINTSSET|CALL|DO|PREPARE|EXECUTE|DISCARD|FETCH|CLOSE|COPY|.*LISTEN|NOTIFY|.*ROLE"
)
NEXTVAL, SETVAL = {"1574"}, {"1576", "1765"}  # the ids of these functions


class Recorder(Sandbox):
    """Lets code use tables. `plans` maps each plan without its constants to those of its executions, or to None if it
    needs whole tables. `versions` has the rows that were written to each table, or is None if they were too many.
    `physical` has the queries with system columns."""

    def __init__(self) -> None:
        self.plans: dict[str, dict[tuple[str, ...], None] | None] = {}
        self.is_last_plan_new = False
        self.planners: dict[str, set[str]] = {}  # the ids of the roles that have made each plan, or "" without a probe
        self.inserted: set[str] = set()  # the ids of the probed tables on which an INSERT has begun
        self._planning: dict[int, str] = {}  # roles by the length of the stack, because the planner may call code
        self.functions: set[str] = set()
        self.physical: set[str] = set()
        self.versions: list[tuple[str, str]] | None = []
        self.notices: list[dict[str, str]] = []
        self.changes_schema = False
        self._is_exact = True
        self._bytes = self._version_bytes = self._notice_bytes = 0
        self._own_times: set[str] = set()

    def refuse_times(self, times: list[str]) -> None:
        """Takes the row of OWN_TIMES_SQL. A tree prints their bytes with or without signs, depending on the CPU."""
        values = [memoryview(bytes.fromhex(each)[::-1]) for each in times]
        self._own_times = {f"[ {' '.join(map(str, it))} ]" for each in values for it in (each, each.cast("b"))}

    def on_tree(self, title: str, tree: str, stack: str) -> str:
        if any(each in tree for each in self._own_times):
            return "the time 'now' at this place in a function or a DO block: use now()"
        if title == PLANNED:
            self._on_plan(tree, stack)
        elif utility_of(tree) == "CALLSTMT":  # its arguments have no plan
            self.functions.update(_FUNCTION.findall(tree))
        if self._bytes > MAX_BYTES:
            return "code that runs so many different statements: split its work"
        return super().on_tree(title, tree, stack)

    def _on_plan(self, tree: str, stack: str) -> None:
        self.functions.update(_FUNCTION.findall(tree), NEXTVAL if "{NEXTVALUEEXPR " in tree else ())
        if not relations_in(tree):
            return
        shape = _ESTIMATE.sub("", _VALUE.sub(":constvalue 1 [ 0 ]", tree))
        self.is_last_plan_new = shape not in self.plans
        self._bytes += len(shape) if self.is_last_plan_new else 0
        self.planners.setdefault(shape, set()).add(self._planning.pop(len(stack), ""))
        executions = self.plans.setdefault(shape, {})
        if not self._is_exact or self._bytes > MAX_EXACT_BYTES or not _SCAN.search(shape):
            self.plans[shape] = None
        elif executions is not None and (values := tuple(_VALUE.findall(tree))) not in executions:
            executions[values] = None
            self._bytes += EXECUTION_BYTES + sum(map(len, values))

    def _on_query(self, tree: str, stack: str) -> str:
        if (" :varattno -" in tree or "{TABLESAMPLECLAUSE " in tree) and tree not in self.physical:
            self.physical.add(tree)
            self._bytes += len(tree)
        return ""

    def _on_utility(self, utility: str, stack: str) -> str:
        """LOCK TABLE adds nothing, because all that the statement reads is locked or belongs to one snapshot."""
        return "" if utility == "LOCKSTMT" else super()._on_utility(utility, stack)

    def on_message(self, fields: dict[str, str]) -> None:
        stack = fields.get("where", "")
        if fields["sqlstate"] == _PROBE and is_raised_by("txstore_planner", stack):
            self._planning[len(stack.partition("\n")[2])] = fields["message"]
        elif fields["sqlstate"] == _PROBE and is_raised_by("txstore_inserting", stack):
            self.inserted.add(fields["message"])
        elif fields["sqlstate"] == _VERSION and self.versions is not None:
            self.versions.append((fields.get("more", ""), fields.get("message", "")))
            self._version_bytes += sum(map(len, self.versions[-1]))
            if len(self.versions) > MAX_VERSIONS or self._version_bytes > MAX_VERSION_BYTES:
                self.versions = None
        elif not fields["sqlstate"].startswith("TX") and self._notice_bytes < MAX_NOTICE_BYTES:
            self.notices.append({name: truncate_message(value) for name, value in fields.items()})
            self._notice_bytes += sum(map(len, self.notices[-1].values()))
            if self._notice_bytes >= MAX_NOTICE_BYTES:
                message = "the statement's further notices are left out"
                self.notices.append({"severity": "WARNING", "sqlstate": "01000", "message": message})


class BlockRecorder(Recorder):
    """Also lets a DO block change the schema. Such a run only finds out which statements the gateway must replay.
    Calls of the functions with the ids `effectful` must be replayed too."""

    def __init__(self, effectful: set[str], is_replayed: bool, has_rows: bool) -> None:
        super().__init__()
        self._effectful, self._is_replayed, self._has_rows = effectful, is_replayed, has_rows
        self._recorded: list[str] = []
        self._with_effects: set[str] = set()  # "" stands for any statement that was not recorded
        self._with_variables = {""}

    def on_message(self, fields: dict[str, str]) -> None:
        is_own = fields["sqlstate"] == _STATEMENT and user_frames(fields.get("where", "")) == 1
        if is_own and fields.get("more", "").isdecimal():
            self._recorded[int(fields["more"]) :] = [fields.get("message", "")]
        super().on_message(fields)

    def _running(self, stack: str) -> str:
        last = self._recorded[-1] if self._recorded else ""
        return last if f'SQL statement "{last}"\nPL/pgSQL function inline_code_block ' in stack else ""

    def _on_plan(self, tree: str, stack: str) -> None:
        running = self._running(stack)
        if not self._has_rows and ") WHERE pk." in stack and running.lstrip()[:5].lower() == "alter":
            return  # the replay validates the new foreign key
        super()._on_plan(tree, stack)
        if "{MODIFYTABLE " in tree or not self._effectful.isdisjoint(_FUNCTION.findall(tree)):
            self._with_effects.add(running)
            self._is_exact = self._is_exact and not self._is_replayed

    def _on_query(self, tree: str, stack: str) -> str:
        if "{PARAM :paramkind 0 " in tree and stack.startswith(f'SQL statement "{self._running(stack)}"'):
            self._with_variables.add(self._running(stack))
        return super()._on_query(tree, stack)

    def _on_utility(self, utility: str, stack: str) -> str:
        running = self._running(stack)
        commands = {tokens[0].text for tokens in split_statements(running)}
        if commands.isdisjoint(SCHEMA_CHANGES) or user_frames(stack) != 1 or _NO_SCHEMA_CHANGE.match(utility):
            return super()._on_utility(utility, stack)
        if is_on_database(running):
            return "privileges ON DATABASE in a DO block: send the statement by itself"
        self._with_effects.add(running)
        self.changes_schema, self._is_exact = True, False
        return ""

    def replay(self, count: int) -> list[str]:
        """Returns those of the first `count` statements that have an effect. Raises NotSupported."""
        if self._with_effects & self._with_variables:
            message = "a write with variables or INTO in a DO block that also changes the schema"
            raise NotSupported(f"{message}: use two blocks, or EXECUTE format(…)")
        scripts = [each for each in self._recorded[:count] if each in self._with_effects]
        return [sql[each[0].start : each[-1].end] for sql in scripts for each in split_statements(sql)]


class EventRecorder(Sandbox):
    """Collects the events of deferred triggers. No code of users runs meanwhile."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def on_message(self, fields: dict[str, str]) -> None:
        if fields["sqlstate"] == _EVENT and is_raised_by("txstore_event", fields.get("where", "")):
            self.events.append(fields["message"])
