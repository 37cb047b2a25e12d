"""Finds the statements that the gateway must replay for code that changes the schema.

DDL within a function or a DO block runs only in the embedded PostgreSQL, and is rolled back. So catalog/bodies.py adds
calls that *record* each statement, and that set a *mark* before and after it. The transaction then *replays* those that
had an effect, as statements of its own. Marks are numbered by a counter that an exception sets back, so they show which
statements a handler has undone.

Recorded statements nest, because they call functions. One that contains DDL is replaced by its parts. Any other one
is replayed as a whole, if it had an effect. For example, if `PERFORM f()` runs a CREATE TABLE and an INSERT, these two
are replayed. If `f` only inserts, `SELECT f()` is replayed.

*Invariant*: each effect belongs to exactly one replayed statement, or else the code is refused. Code can record any
text, but only under its own role. All replayed statements have the same role, so another role cannot slip in a
statement that changes the rows which a *definer* finds. A definer is a SECURITY DEFINER function.
See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

import re
from hashlib import md5

import msgspec
from msgspec.structs import replace

from nodes.postgres.catalog import variables
from nodes.postgres.catalog.bodies import SCHEMA_CHANGES
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.privileges import as_json
from nodes.postgres.client.sandbox import PARSED, is_raised_by, relations_in, routines_in, user_frames, utility_of
from nodes.postgres.ddl.grants import is_on_database
from nodes.postgres.loader import OWN_ROLE_SQL
from nodes.postgres.routines.recorder import Recorder, functions_in, has_scan
from nodes.postgres.session.context import set_role_sql
from nodes.sql.schema import ROUTINES
from nodes.sql.text import identifiers_in
from nodes.sql.tree import parse_datum
from txstore.errors import NotSupported
from txstore.protocol.database_commands import resolve_search_path
from txstore.protocol.lexer import split_statements, words_of
from txstore.protocol.requests import CONTEXT_SETTINGS, StatementContext, TimeSettings

_STATEMENT = "TX003"  # see setup/41-replay.sql
_RECORD_BYTES = 500  # each mark counts as this much towards the recorder's limit
# These utility statements are no schema changes, so the sandbox refuses them as usual.
_NO_SCHEMA_CHANGE = re.compile(
    r"VARIABLE|CONSTRAINTSSET|CALL|DO|PREPARE|EXECUTE|DEALLOCATE|DISCARD|FETCH|CLOSE|COPY|.*LISTEN|NOTIFY|.*ROLE"
)
# This finds the statement of a function in SQL that has called `txstore_record`.
_RECORDING_STATEMENT = re.compile(r'.*\n(SQL function ".*" statement )(\d+)$', re.M)
_EFFECTFUL = {"nextval", "setval", "pg_notify"}
# This finds an added column that gives the existing rows values from a sequence.
_NUMBERS_ROWS = re.compile(
    r"""\badd\s++(?!generated\b)(column\s++)?+(if\s+not\s+exists\s++)?+("[^"]*"|\w*+)  # the name of the column
    .*\b((small|big)?serial\d?|as\s+identity|nextval)\b""",
    re.I | re.S | re.X,
)
# This finds the value of a constant of the type regclass, such as the sequence in a call of nextval.
_REGCLASS = re.compile(r":consttype 2205 [^}]*(\[[^\]]*\])")
# This is a LIMIT, an OFFSET or a window without ORDER BY, in a parsed statement.
_CHOOSES_ANY_ROWS = re.compile(r" :sortClause <> :limitOffset (\{|<> :limitCount \{)| :orderClause <> ")
_UNREPEATABLE = re.compile(r"random|uuidv|uuid_generate_v[14]|gen_salt|clock_timestamp|timeofday|array_s(ample|huffle)")


class RecordId(msgspec.Struct, array_like=True):
    """Identifies an execution among those of a run: by its `_Record.time`, and by the MD5 of its text."""

    time: int
    digest: str


class Replayed(msgspec.Struct, array_like=True):
    """A statement that the gateway must run again, with the role and the settings that it had in the code."""

    sql: str
    context: StatementContext
    times: TimeSettings
    may_be_caught: bool  # the code has an exception handler
    record: RecordId
    lock_timeout_ms: int = 0  # that the code has asked for


class ReplayFailure(msgspec.Struct, array_like=True):
    """The error with which the stored rows have refused a replayed statement. The next run raises it in place of that
    statement, so that a handler can catch it.
    """

    record: RecordId
    sqlstate: str
    message: str
    detail: dict[str, str]


class _Record(msgspec.Struct, eq=False):
    """Describes one execution of a statement. Its plans include those of the unrecorded statements within it."""

    sql: str = ""
    frame: str = ""  # the line that the statement adds to a stack
    role: str = ""
    search_path: str = ""
    styles: dict[str, str] = {}  # the time settings and thresholds; see `txstore_styles`
    depth: int = 0  # the number of routines around it
    parent: _Record | None = None
    has_begun: bool = False  # it is recorded before it runs; only once it has begun can a report show that it has ended
    is_ddl: bool = False
    contains_ddl: bool = False
    returns_rows: bool = False  # to its code, as with INTO
    values: dict[str, str] = {}  # of the names that may be variables (catalog/variables.py)
    text: str | None = ""  # what to replay if it has variables, or None if one of them cannot be written
    has_nested_writes: bool = False
    chooses_any_rows: bool = False  # the replay may have them in another order
    functions: set[str] = set()
    written: set[str] = set()  # the ids of all relations in its writes
    named: set[str] = set()  # the ids of the relations in its constants, such as sequences
    scanned: dict[str, int] = {}  # by relation id, the time at which it last read that
    time: int = 0  # when it began; a time is the number of statements that were recorded until then

    def is_in(self, stack: str) -> bool:
        """Returns whether a report with this stack comes from within the statement."""
        stack += "\n"
        while self.frame in stack:
            stack = stack.partition(self.frame)[2]
            if user_frames(stack) + self.frame.startswith("SQL function") == self.depth:
                return True
        return False

    @property
    def whole(self) -> _Record:
        """Returns the outermost statement around it that contains no DDL, or itself."""
        return self if self.parent is None or self.parent.contains_ddl else self.parent.whole


class ReplayRecorder(Recorder):
    """A recorder that also lets code change the schema, and collects the statements to replay.

    Only a run that `is_replayed`, and so expects a schema change, can tell its `replay`. `has_rows` says whether any
    rows were loaded. `times` are the client's settings.
    """

    def __init__(self, database: EmbeddedDatabase, is_replayed: bool, has_rows: bool, times: TimeSettings) -> None:
        super().__init__(database.connection.clock_readings)
        self._database = database
        self._is_replayed = is_replayed
        self._has_rows = has_rows
        self._times = times
        self._running = self._top = _Record(contains_ddl=True)  # `_top` stands for the client's own statement
        self._records = [self._top]
        self._routines: set[str] = set()  # the names in all stacks
        # By the number of each mark, the statement that was recorded at it, if any. A new mark drops the undone ones.
        self._marks: list[_Record | None] = []

    def begin(self, allows_ddl: bool, failures: list[ReplayFailure]) -> None:
        """Starts the recording. Call it with the statement's settings in force.

        A statement that runs as a read passes False for `allows_ddl`. Its run may then stop at its first DDL, because
        the gateway must start it again as a write anyway.
        """
        call = f"CALL pg_catalog.txstore_begin_recording({allows_ddl}, {self._is_replayed}, {as_json(failures)})"
        script = f"{OWN_ROLE_SQL}; {call}; {set_role_sql(self._database)}; SELECT pg_catalog.txstore_styles()"
        self._top.styles = msgspec.json.decode(self._database.connection.rows(script)[0][0])

    # -- during the run

    def on_message(self, fields: dict[str, str]) -> None:
        stack = fields.get("where", "")
        if fields["sqlstate"] != _STATEMENT:
            super().on_message(fields)
        elif is_raised_by("txstore_mark", stack):
            self._running.has_begun = True
            self._innermost(stack)
            if self._is_replayed:
                # The message has the mark's number. An exception has undone any earlier marks from that number on.
                self._marks[int(fields["message"]) :] = [None]
                self._bytes += _RECORD_BYTES
        elif is_raised_by("txstore_record", stack):
            sql, executed, role, path, styles, returns_rows = msgspec.json.decode(fields["message"])
            caller = _RECORDING_STATEMENT.match(stack)
            frame = f"{caller[1]}{int(caller[2]) + 1}\n" if caller else f'SQL statement "{executed}"\n'
            self._running = _Record(sql, frame, role, path, styles, user_frames(stack), self._running)
            self._running.returns_rows = returns_rows
            self._running.time = len(self._records)
            if self._is_replayed:
                self._marks[-1] = self._running
                self._records.append(self._running)
                self._bytes += len(fields["message"])
        elif is_raised_by("txstore_value", stack):
            key, value, role = msgspec.json.decode(fields["message"])
            record = self._running
            if not record.has_begun and (record.role, record.depth) == (role, user_frames(stack)):
                record.values[key] = value
                self._bytes += len(fields["message"])

    def _innermost(self, stack: str) -> _Record:
        """Returns the recorded statement from which a report with this stack comes. It also forgets the statements that
        have ended.
        """
        if self._is_replayed:
            self._routines |= routines_in(stack)
        record = self._running
        while record.parent is not None and not record.is_in(stack):
            if record.has_begun:
                self._running = record.parent
            record = record.parent
        record.has_begun = True
        return record

    def on_tree(self, title: str, tree: str, stack: str) -> str:
        """Notes what the tree shows about its statement. Returns the feature that it refuses, if any."""
        if (utility := utility_of(tree)) and " :relpersistence t " in tree:
            return "creating a temporary object in a function or a DO block: create it before"
        record = self._innermost(stack)
        if utility == "CALLSTMT":
            record.functions |= functions_in(tree)
        is_own = title == PARSED and record is not self._top and f"{stack}\n".startswith(record.frame)
        if self._is_replayed and is_own and record.text is not None and variables.has_variables(tree):
            record.text = variables.with_values(record.sql, tree, record.values)
            record.returns_rows |= utility == "CALLSTMT"  # a variable may be an argument for output
        if _CHOOSES_ANY_ROWS.search(tree) and relations_in(tree):
            record.chooses_any_rows = True
        return super().on_tree(title, tree, stack)

    def _on_plan(self, tree: str, stack: str) -> None:
        record = self._innermost(stack)
        # This is the query with which PostgreSQL validates a new foreign key.
        if not self._has_rows and ") WHERE pk." in stack and words_of(record.sql).startswith("alter "):
            return  # the replay validates the new foreign key
        super()._on_plan(tree, stack)
        record.functions |= functions_in(tree)
        record.named.update(str(int.from_bytes(parse_datum(datum), "little")) for datum in _REGCLASS.findall(tree))
        if has_scan(tree):
            record.scanned |= dict.fromkeys(relations_in(tree), len(self._records))
        if "{MODIFYTABLE " in tree:
            record.written.update(relations_in(tree))
            record.has_nested_writes |= user_frames(stack) > record.depth
            # A run that is replayed does not report the rows that it writes. From here on, plans need whole tables.
            self._is_exact = self._is_exact and not self._is_replayed

    def _on_utility(self, utility: str, stack: str) -> str:
        """Allows the DDL of a recorded statement, and marks the statements around it as containing DDL."""
        record = self._innermost(stack)
        is_ddl = any(tokens[0].text in SCHEMA_CHANGES for tokens in split_statements(record.sql))
        is_ddl = is_ddl and not self._is_refreshing(stack)
        if not is_ddl or user_frames(stack) != record.depth or _NO_SCHEMA_CHANGE.match(utility):
            return super()._on_utility(utility, stack)
        if is_on_database(record.sql):
            return "privileges ON DATABASE in a function or a DO block: send the statement by itself"
        temp_schema = self._database.context.temp_schema
        is_misplaced = self._database.entries.schema(temp_schema) and record.search_path.startswith(temp_schema)
        if is_misplaced and any(tokens[0].text == "create" for tokens in split_statements(record.sql)):
            return "CREATE in a function while the session has a temporary schema: use another session"
        record.is_ddl = True
        self.changes_schema = True
        self._is_exact = False
        while record.parent is not None:
            record = record.parent
            record.contains_ddl = True
        return ""

    # -- after the run

    def replay(self, may_be_caught: bool) -> list[Replayed]:
        """Returns the statements that had an effect, in their order. Call it before the rollback.

        `may_be_caught` says whether the code has an exception handler. Raises NotSupported if a replay could differ
        from the run.
        """
        connection = self._database.connection
        ids = ",".join(self.functions)
        query = f"SELECT oid, proname FROM pg_catalog.pg_proc WHERE oid OPERATOR(pg_catalog.=) ANY('{{{ids}}}')"
        names = dict(connection.rows(query))
        not_undone = {self._top, *self._marks[: int(connection.rows("SHOW txstore.recorded")[0][0])]}
        # Add up what each statement has done, together with those within it. `calls` has the names of their functions.
        calls: dict[_Record, set[str]] = {}
        for record in self._records:
            calls.setdefault(record.whole, set()).update([names.get(id, "") for id in record.functions])
            record.whole.written |= record.written
            record.whole.named |= record.named
            record.whole.chooses_any_rows |= record.chooses_any_rows
            if record not in not_undone and record.has_nested_writes:  # their plans stay cached, and may have run again
                raise _refusal("an exception handler around a function or a trigger that writes", "split the work")
        effectful = [record for record in calls if record.is_ddl or record.written or calls[record] & _EFFECTFUL]
        chosen = [record for record in effectful if record in not_undone]
        if (
            len({record.role for record in effectful if record is not self._top}) > 1
        ):  # the undone ones count too, because code can make its own statements look undone
            raise _refusal("changes under several roles", "call a SECURITY DEFINER function by itself")
        for record in chosen:
            self._check(record, calls[record])
        self._refuse_reading_back(chosen, calls)
        if chosen:
            self._refuse_untrusted_code(self._context_of(chosen[0]).role_id)
        return [
            Replayed(
                sql[tokens[0].start : tokens[-1].end],
                self._context_of(record),
                self._times_of(record),
                may_be_caught,
                RecordId(record.time, md5(record.sql.encode(), usedforsecurity=False).hexdigest()),
            )
            for record in chosen
            for sql in [record.text or record.sql]
            for tokens in split_statements(sql)
        ]

    def _refuse_untrusted_code(self, role: int) -> None:
        """Raises NotSupported if the replay acts as `role`, while code has run whose owner is no member of that role.

        By adding lines to its stack, such code could pass off its writes as part of a definer's failed statement. The
        definer would then act on writes that the replay leaves out.
        """
        database = self._database
        roles = self._database.roles
        if roles.is_member(database.context.role_id, role):
            return
        # `routines_in` cuts off each name at a double quote, so the names of the entries are cut off likewise.
        owners = [
            roles.effective(entry.privileges).owner
            for entry in database.entries.by_name.values()
            if entry.kind in ROUTINES and entry.short_name.partition('"')[0] in self._routines
        ]
        if "inline_code_block" in self._routines or not all(roles.is_member(owner, role) for owner in owners):
            raise _refusal("a SECURITY DEFINER function beside the code of another role", "call it by itself")

    def _check(self, record: _Record, calls: set[str]) -> None:
        """Raises NotSupported if the statement's text alone would not do the same."""
        if record.contains_ddl:
            raise _refusal("a write around the call that has the DDL, or within an expression,", "give it a statement")
        if record.text is None:
            raise _refusal("a write with a variable such as a whole record or an oid", "use EXECUTE format(…)")
        if "set_config" in calls and len(list(split_statements(record.sql))) > 1:
            raise _refusal("set_config beside other statements of one EXECUTE", "give it its own")

    def _refuse_reading_back(self, chosen: list[_Record], calls: dict[_Record, set[str]]) -> None:
        """Raises NotSupported if the code has read values that the replay of the `chosen` statements may write
        differently.

        The replay gets other random values, and other sessions may draw from an existing sequence. The replay also
        lacks the draws that a handler has undone, and numbers stored rows in another order.
        """
        not_replayed = calls.keys() - set(chosen)
        if any("setval" in calls[record] for record in not_replayed):
            raise _refusal("setval before an error that a handler catches", "send it separately")
        has_lost_draws = any("nextval" in calls[record] for record in not_replayed)
        readers = not_replayed | {record for record in chosen if record.returns_rows}  # the code gets what they read
        # By relation, the last time at which one of these has read it. Sorting lets the latest win.
        last_read = dict(
            sorted(item for record in self._records if record.whole in readers for item in record.scanned.items())
        )
        asks_sequences = any(calls[record] & {"currval", "lastval"} for record in readers)
        written = set[str]()  # a later write may copy the values
        for record in reversed(chosen):
            written |= record.written
            # Objects that the code has created have no entries, so no other session draws from their sequences.
            is_shared = not record.written or any(map(self._database.entry_of, record.written | record.named))
            # `draws` says whether the replay may get other values from a sequence than the run did.
            draws = "nextval" in calls[record] and (is_shared or has_lost_draws)
            draws |= record.is_ddl and _NUMBERS_ROWS.search(words_of(record.sql)) is not None
            # DDL counts as read back by a later read of any table, and a write by a later read of one in `written`.
            is_read = any(last_read.get(id, 0) > record.time for id in (last_read if record.is_ddl else written))
            is_read |= record.returns_rows
            words = identifiers_in(record.sql) if record.is_ddl else set()  # no plan shows how ALTER fills a column
            is_random = any(map(_UNREPEATABLE.search, calls[record] | words if "alter" in words else calls[record]))
            if (is_read and (draws or is_random)) or (draws and asks_sequences):
                raise _refusal("reading back random values or new ids", "read them in a later statement")
            if is_read and record.chooses_any_rows and record.scanned:
                raise _refusal("reading back rows that LIMIT or a window has chosen in any order", "add ORDER BY")

    def _context_of(self, record: _Record) -> StatementContext:
        """Returns the context for replaying a statement. Raises NotSupported if its role is unknown."""
        context = self._database.context
        role = self._database.roles.by_name.get(record.role)
        if role is None:
            raise _refusal(f"the role {record.role}, which is internal or was just renamed,", "try again")
        path = [schema for schema in resolve_search_path(record.search_path, record.role) if schema != "pg_temp"]
        is_definer = context.is_definer or role.id != context.role_id
        thresholds = {name: value for name, value in self._changed_styles(record).items() if name in CONTEXT_SETTINGS}
        settings = tuple((dict(context.settings) | thresholds).items())
        return replace(context, search_path=tuple(path), settings=settings, role_id=role.id, is_definer=is_definer)

    def _times_of(self, record: _Record) -> TimeSettings:
        changed = self._changed_styles(record)
        return TimeSettings(
            changed.get("timezone", self._times.zone),
            changed.get("datestyle", self._times.date_style),
            changed.get("intervalstyle", self._times.interval_style),
        )

    def _changed_styles(self, record: _Record) -> dict[str, str]:
        """Returns the styles in which a statement differs from the client's own."""
        return {name: value for name, value in record.styles.items() if value != self._top.styles[name]}


def _refusal(what: str, advice: str) -> NotSupported:
    return NotSupported(f"{what} in code that also changes the schema: {advice}")
