"""Records the DDL of code, which the gateway must replay (docs/architecture/sql.md#functions-and-triggers).

DDL within a function or a DO block runs only in the embedded PostgreSQL, and is rolled back. So added calls *record*
each such statement (setup/44-dynamic.sql), and the transaction then *replays* them as statements of its own. Nothing
else is repeated: what the code has done to rows and sequences in between comes from a comparison (checkpoints.py).

*Invariant*: code can record any text, but only under its own role. All replayed statements have the same role, so
another role cannot slip in a statement that changes the objects which a *definer* finds. A definer is a SECURITY
DEFINER function.
"""

from __future__ import annotations

import re
from hashlib import md5

import msgspec
from msgspec.structs import replace

from nodes.postgres.catalog.bodies import SCHEMA_CHANGES
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.privileges import as_json
from nodes.postgres.client.sandbox import PARSED, is_raised_by, refused_keyword, routines_in, user_frames, utility_of
from nodes.postgres.ddl.grants import is_on_database
from nodes.postgres.loader import OWN_ROLE_SQL
from nodes.postgres.routines.recorder import Recorder
from nodes.postgres.session.context import set_role_sql
from nodes.sql.schema import ROUTINES
from txstore.errors import NotSupported
from txstore.protocol.database_commands import is_database_command, resolve_search_path
from txstore.protocol.lexer import split_statements, words_of
from txstore.protocol.requests import CONTEXT_SETTINGS, StatementContext, TimeSettings

_REPORT = "TX003"  # see setup/41-replay.sql
_FILLS_TABLE = "CREATETABLEASSTMT"
# These utility statements are no schema changes, so the sandbox refuses them as usual.
_NO_SCHEMA_CHANGE = re.compile(
    r"VARIABLE|CONSTRAINTSSET|CALL|DO|PREPARE|EXECUTE|DEALLOCATE|DISCARD|FETCH|CLOSE|COPY|.*LISTEN|NOTIFY|.*ROLE"
)
# This finds an added column, or a conversion that calls a function.
_MAY_DRAW_VALUES = re.compile(r"\badd\b|\busing\b.*\(", re.S)


class RecordId(msgspec.Struct, array_like=True):
    """Identifies a recorded statement among those of a run: by its number, and by the MD5 of its text."""

    number: int
    digest: str


class Replayed(msgspec.Struct, array_like=True, tag="ddl"):
    """A DDL statement that the gateway must run again, with the role and the settings that it had in the code."""

    sql: str
    context: StatementContext
    times: TimeSettings
    settings: dict[str, object]  # those that `current_setting` shows, if the code has changed any
    record: RecordId


class ReplayFailure(msgspec.Struct, array_like=True):
    """Says why the code must run again. That run gets the values of sequences that are `drawn` already.

    Usually the stored rows have refused the statement `record`. The run then raises that error in its place, so that a
    handler can catch it.
    """

    record: RecordId | None = None
    sqlstate: str = ""
    message: str = ""
    detail: dict[str, str] = {}
    drawn: dict[int, tuple[int, bool, int]] = {}


class _Record(msgspec.Struct):
    """Describes one execution of a DDL statement."""

    number: int
    sql: str
    executed: str  # the text that runs in its place, if a stack shows that
    role: str
    search_path: str
    styles: dict[str, str]  # the time settings and thresholds; see `txstore_styles`
    settings: dict[str, object] | None  # as in `Statement.session`
    has_run: bool = False
    has_variables: bool = False


class ReplayRecorder(Recorder):
    """A recorder that also lets code change the schema, and collects the statements to replay.

    Only a run that `is_replayed`, and so expects a schema change, has checkpoints. `has_rows` says whether any rows
    were loaded. `times` are the client's settings.
    """

    def __init__(self, database: EmbeddedDatabase, is_replayed: bool, has_rows: bool, times: TimeSettings) -> None:
        super().__init__(database.connection.clock_readings)
        self._database = database
        self._is_replayed = is_replayed
        self._has_rows = has_rows
        self._times = times
        self._styles: dict[str, str] = {}  # those of the client's own statement
        self._records: dict[int, _Record] = {}  # by their numbers
        self._running: dict[int, _Record] = {}  # by the number of routines around them
        self._ended: _Record | None = None  # the statement that the current checkpoint follows
        self._routines: set[str] = set()  # the names in all stacks

    def begin(self, allows_ddl: bool, failures: list[ReplayFailure]) -> None:
        """Starts the recording. Call it with the statement's settings in force.

        A statement that runs as a read passes False for `allows_ddl`. Its run may then stop at its first DDL, because
        the gateway must start it again as a write anyway.
        """
        call = f"CALL pg_catalog.txstore_begin_recording({allows_ddl}, {self._is_replayed}, {as_json(failures)})"
        script = f"{OWN_ROLE_SQL}; {call}; {set_role_sql(self._database)}; SELECT pg_catalog.txstore_styles()"
        self._styles = msgspec.json.decode(self._database.connection.rows(script)[0][0])

    # -- during the run

    def on_message(self, fields: dict[str, str]) -> None:
        stack = fields.get("where", "")
        if fields["sqlstate"] != _REPORT:
            super().on_message(fields)
        elif is_raised_by("txstore_record", stack):
            record = _Record(*msgspec.json.decode(fields["message"]))
            self._running[user_frames(stack)] = self._records[record.number] = record
            self._bytes += len(fields["message"])
        elif is_raised_by("txstore_compare_table", stack):
            if (
                self._ended is not None
                and command_of(self._ended.sql) == "alter"
                and _MAY_DRAW_VALUES.search(words_of(self._ended.sql))
            ):
                self.refilled[fields["message"]] = self.refilled.get(fields["message"]) or fields["more"] == "t"
        elif is_raised_by("txstore_checkpoint", stack):
            if fields["message"].isdigit():
                self.altered.add(fields["message"])
            else:
                self._ended = self._running.pop(user_frames(stack), None)

    def on_tree(self, title: str, tree: str, stack: str) -> str:
        if self._is_replayed:
            self._routines |= routines_in(stack)
        if (utility := utility_of(tree)) and " :relpersistence t " in tree:
            return "creating a temporary object in a function or a DO block: create it before"
        if title == PARSED and utility == _FILLS_TABLE and (record := self._running.get(user_frames(stack))):
            record.has_variables = "{PARAM :paramkind 0 " in tree
        # Only a plan shows the keywords in the definitions that the code has made.
        refusal = refused_keyword(tree) if title != PARSED and self.changes_schema else ""
        return super().on_tree(title, tree, stack) or refusal

    def _on_plan(self, tree: str, stack: str) -> None:
        # This is the query with which PostgreSQL validates a new foreign key.
        if not self._has_rows and ") WHERE pk." in stack:
            record = self._running.get(user_frames(stack))
            if record is not None and command_of(record.sql) == "alter":
                return  # the replay validates the new foreign key
        super()._on_plan(tree, stack)
        # A run that is replayed does not report the rows that it writes. From here on, plans need whole tables.
        if self._is_replayed and "{MODIFYTABLE " in tree:
            self._is_exact = False

    def _on_utility(self, utility: str, stack: str) -> str:
        """Allows the DDL of a recorded statement."""
        record = self._running.get(user_frames(stack))
        if record is None or _NO_SCHEMA_CHANGE.match(utility) or self._is_refreshing(stack):
            return super()._on_utility(utility, stack)
        commands = [tokens[0].text for tokens in split_statements(record.sql)]
        is_recorded = record.executed in stack if record.executed else utility == _FILLS_TABLE
        if not is_recorded or len(commands) != 1 or commands[0] not in SCHEMA_CHANGES:
            return super()._on_utility(utility, stack)
        if is_on_database(record.sql) or is_database_command(record.sql):
            return "a change of a database or its privileges in a function or a DO block: send the statement by itself"
        temp_schema = self._database.context.temp_schema
        is_misplaced = self._database.entries.schema(temp_schema) and record.search_path.startswith(temp_schema)
        if is_misplaced and commands == ["create"]:
            return "CREATE in code while a temporary object hides another one, or pg_temp comes first: drop that object"
        record.has_run = self.changes_schema = True
        self._is_exact = False
        return ""

    # -- after the run

    def refuse_other_roles(self) -> None:
        """Raises NotSupported unless all DDL has run as one role, which can trust all code that has run.

        By adding lines to its stack, other code could pass off its own DDL as a definer's failed statement. The definer
        would then act on objects that the replay lacks. The undone statements count too, because code can make its own
        look undone.
        """
        database = self._database
        roles = database.roles
        authors = {self._context_of(record).role_id for record in self._records.values() if record.has_run}
        if len(authors) > 1:
            raise _refusal("changes under several roles", "call a SECURITY DEFINER function by itself")
        (author,) = authors
        if roles.is_member(database.context.role_id, author):
            return
        # `routines_in` cuts off each name at a double quote, so the names of the entries are cut off likewise.
        owners = [
            roles.effective(entry.privileges).owner
            for entry in database.entries.by_name.values()
            if entry.kind in ROUTINES and entry.short_name.partition('"')[0] in self._routines
        ]
        if "inline_code_block" in self._routines or not all(roles.is_member(owner, author) for owner in owners):
            raise _refusal("a SECURITY DEFINER function beside the code of another role", "call it by itself")

    def replayed(self, number: int) -> tuple[Replayed, bool] | None:
        """Returns the statement with this number, and whether it has variables, or None if no such one has run."""
        record = self._records.get(number)
        if record is None or not record.has_run:
            return None
        (tokens,) = split_statements(record.sql)
        id = RecordId(number, md5(record.sql.encode(), usedforsecurity=False).hexdigest())
        sql = record.sql[tokens[0].start : tokens[-1].end]
        settings = (record.settings or {}) if self._database.connection.effects else {}
        return Replayed(sql, self._context_of(record), self._times_of(record), settings, id), record.has_variables

    def _context_of(self, record: _Record) -> StatementContext:
        """Returns the context for replaying a statement. Raises NotSupported if its role is unknown."""
        context = self._database.context
        role = self._database.roles.by_name.get(record.role)
        if role is None:
            raise _refusal(f"the role {record.role}, which is internal or was just renamed,", "try again")
        path = [schema for schema in resolve_search_path(record.search_path, record.role) if schema != "pg_temp"]
        is_definer = context.is_definer or role.id != context.role_id
        changed = self._changed_styles(record)
        in_context = {name: value for name, value in changed.items() if name in CONTEXT_SETTINGS}
        settings = tuple((dict(context.settings) | in_context).items())
        if "check_function_bodies" in changed:
            context = replace(context, checks_bodies=changed["check_function_bodies"] == "on")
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
        return {name: value for name, value in record.styles.items() if value != self._styles[name]}


def _refusal(what: str, advice: str) -> NotSupported:
    return NotSupported(f"{what} in code that also changes the schema: {advice}")


def command_of(sql: str) -> str:
    """Returns the first word of a statement."""
    return words_of(sql).partition(" ")[0]
