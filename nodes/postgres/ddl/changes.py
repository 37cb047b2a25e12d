"""Has the embedded PostgreSQL run schema changes (docs/architecture/sql.md#schema-changes).

`PlanDdl` makes a *dry run*: it runs the DDL on the empty tables, describes the objects before and after it, and rolls
back. nodes/sql/ddl/ turns the difference into changes of the catalog.

Some changes then need a *pass* over the existing rows. `BackfillPage` applies the change to one page of these rows,
which it thereby converts, checks and indexes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.grammar import syntax_of, tree_of
from nodes.graphs import closure
from nodes.postgres import loader
from nodes.postgres.catalog import broken, public_schema
from nodes.postgres.catalog.bodies import quoted_body
from nodes.postgres.catalog.collations import check_locale
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.rewriting import ddl_time_literals, with_calls
from nodes.postgres.catalog.scripts import PAUSE_CODE_SQL, UNSTUB_SQL, stub_sql
from nodes.postgres.ddl import grants, overloads
from nodes.postgres.ddl.descriptions import describe_after, describe_before
from nodes.postgres.ddl.key_triggers import read_switch, refuse_unsafe_switches
from nodes.postgres.ddl.older_servers import nodes_in
from nodes.postgres.ddl.reloading import reading_printed_texts, refuse_unloadable
from nodes.postgres.ddl.time_input import with_time_input
from nodes.postgres.ddl.way_back import NeedsOtherRole, with_logged_statements
from nodes.postgres.execution.change_limits import encoded_steps
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.sequences import read_sequences, set_sequences_sql
from nodes.postgres.loader import report_damage, set_clock_sql, suspend_rules_sql
from nodes.postgres.planning import time_input
from nodes.postgres.planning.analysis import client_error_positions, refuse_physical_conversion
from nodes.postgres.planning.creation import (
    Creation,
    check_concurrent_refresh,
    fill_of,
    placed,
    read_creation,
    refuse_other_sessions,
    with_temp_schema,
)
from nodes.postgres.session.context import enter, enter_sql, leave, set_role_sql
from nodes.postgres.worker import process, with_database
from nodes.sql import routines, text
from nodes.sql.access import check_schema_change
from nodes.sql.catalog import Catalog
from nodes.sql.conversion import CONVERT, plan_conversion
from nodes.sql.database_prefixes import without_database
from nodes.sql.databases import DEFAULT_LOCALE
from nodes.sql.ddl.databases import DatabasePlanner
from nodes.sql.ddl.diff import DryRun, NeedsCallers, NeedsForeignKeys
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.ddl.passes import TablePass
from nodes.sql.ddl.planner import (
    DdlPlan,
    DdlRequest,
    PlannedChange,
    plan_change,
    plan_clean_up,
    plan_drop_owned,
    plan_truncation,
)
from nodes.sql.ddl.system import is_system_change, plan_system_change
from nodes.sql.gather import changes, rows
from nodes.sql.gather.changes import TableDelta
from nodes.sql.gather.planner import without_ddl
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.interruptions import FIRES_TRIGGERS
from nodes.sql.privileges import PUBLIC_DROPPED
from nodes.sql.routines import names_in
from nodes.sql.schema import (
    CATALOG_TABLE,
    ROUTINES,
    ConstraintTiming,
    DatabaseDef,
    EntryKind,
    IndexDef,
    Locale,
    SequenceState,
    TableDef,
)
from nodes.sql.sequences import definition_of
from nodes.sql.text import ParameterStyle
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, StoreError, TooLarge
from txstore.protocol import database_commands, temporary
from txstore.protocol.classifier import is_truncate, is_type_command
from txstore.protocol.database_commands import DatabaseAction
from txstore.protocol.lexer import tokenize
from txstore.protocol.quoting import quote, quote_literal
from txstore.protocol.requests import TimeSettings

# With these keywords, ALTER can change the limits of a sequence.
_CHANGES_LIMITS = frozenset(("minvalue", "maxvalue", "as", "type"))
_DEFINES_CODE = frozenset((*ROUTINES, "routine"))  # with these keywords, DDL may define a routine
_CATALOGS = ("pg_catalog", "information_schema")
_MAY_INLINE = re.compile(r"CREATE (TABLE|INDEX|UNIQUE INDEX) |ALTER TABLE .* ADD CONSTRAINT ", re.S)  # as printed

# Objects from the id 16384 on are those of users. `_MEMBERS` names the objects that extensions have created.
_NOT_VALID = "SELECT oid FROM pg_constraint WHERE oid >= 16384 AND contype IN ('c', 'n') AND NOT convalidated"
_MEMBERS = "SELECT string_agg((pg_identify_object(class, id, 0)).identity, ' ') FROM txstore_members"
_FILES = "SELECT oid, relfilenode FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'S')"
_NEW_ROW = re.compile(r'new row for relation (".*") violates check constraint (".*")')
_NEW_NULL = re.compile(r'null value in (column ".*") violates not-null constraint')


class PlanDdl(msgspec.Struct, array_like=True, tag="change"):
    """A task that plans the DDL statements of one change. For a request without any, it plans to drop the
    staged entries, which an unfinished change has left behind.
    """

    result_type: ClassVar[Any] = DdlPlan

    request: DdlRequest

    def run(self, evaluator: Evaluator) -> DdlPlan:
        try:
            return with_database(evaluator, 0, self._plan, self.request.layer, self.request.context)
        except NeedsOtherRole as other:
            context = replace(self.request.context, role_id=other.role)
        return PlanDdl(replace(self.request, context=context)).run(evaluator)

    def _plan(self, database: EmbeddedDatabase) -> DdlPlan:
        """Passes the special kinds of requests to their own planners, and all others to PostgreSQL."""
        database.version_checks.drop_all()
        if not self.request.statements:
            return plan_clean_up(self.request, process.catalogs.whole(self.request.layer))
        if self.request.statements == [CONVERT]:
            return plan_conversion(self.request, process.catalogs.whole(self.request.layer))
        if is_system_change(self.request):
            entries = process.catalogs.whole(self.request.layer)
            entries.database = database.entries.database
            return plan_system_change(self.request, entries)
        if any(map(grants.is_on_database, self.request.statements)):
            return with_logged_statements(database, self.request, grants.plan_for_databases(database, self.request))
        if any(map(database_commands.is_database_command, self.request.statements)):
            return with_logged_statements(database, self.request, _plan_database(database, self.request))
        plan = self._plan_objects(database)
        # `changed` lacks the schema `public`. It has the final names of the staged entries.
        names = plan.changed + [entry.name for entry in plan.planned.change.put if entry.kind == EntryKind.SCHEMA]
        is_temporary = bool(names) and all(map(temporary.schema_of, names))
        if names and not is_temporary:
            request = self.request
            check_schema_change(database.entries.database, request.context, request.statements, request.is_restore)
        if owners := grants.dropping_owners(database, self.request.statements):
            plan = plan_drop_owned(self.request, database.entries, plan, owners)
        return plan if is_temporary else with_logged_statements(database, self.request, plan)

    def _plan_objects(self, database: EmbeddedDatabase) -> DdlPlan:
        """Plans a change of objects within the request's database."""
        identifiers = identifiers_of(self.request)
        refuse_other_sessions(database.entries.mentioned(identifiers), self.request.context)
        identifiers |= grants.unnamed_objects(self.request.statements, database.entries)
        identifiers |= public_schema.unnamed_objects(self.request.statements, database.entries)
        for name in identifiers & {"txstore_loaded", "txstore_databases"}:
            raise BadRequest(f"permission denied for table {name}", sqlstate="42501")
        database.load(database.named(identifiers))
        if (drop := broken.plan_drop(database, self.request)) is not None:
            return drop
        with broken.naming_broken(database, identifiers_of(self.request)):
            return self._plan_in_postgres(database, identifiers)

    def _plan_in_postgres(self, database: EmbeddedDatabase, identifiers: set[str]) -> DdlPlan:
        """Plans by a dry run, which first leaves out the foreign keys, unless the change switches their triggers. A
        TRUNCATE may become a deletion of rows.
        """
        if any(map(read_switch, self.request.statements)):
            refuse_unsafe_switches(self.request.statements)
        elif not any(map(is_truncate, self.request.statements)):
            # Most changes leave the foreign keys alone, which may lead to hundreds of other tables.
            try:
                with suppress(NeedsForeignKeys):
                    return self._plan_change(database, identifiers, with_keys=False)
            except BadRequest as error:
                # If other objects depend on a dropped one, the error should list them all, so the keys are loaded too.
                if error.info.sqlstate != "2BP01":
                    raise
        elif self._fires_triggers(database, identifiers):
            raise NotSupported("TRUNCATE of a table with triggers at this place", detail={FIRES_TRIGGERS: True})
        elif self.request.may_delete and (tables := self._truncated(database, identifiers)):
            return plan_truncation(self.request, database.entries, tables)
        try:
            return self._plan_change(database, identifiers, with_keys=True)
        except NeedsForeignKeys as error:  # only a broken one can still be missing
            database.refuse_broken(error.omitted)
            raise

    def _fires_triggers(self, database: EmbeddedDatabase, identifiers: set[str]) -> bool:
        """Returns whether a TRUNCATE may have triggers to fire, which `run_ddl` never does."""
        request = self.request
        if request.is_replayed or request.is_restore or request.context.is_mover or not database.entries.has_code:
            return False
        affected = load_affected(database, identifiers)
        return any(entry.kind == EntryKind.TRIGGER and " TRUNCATE ON " in entry.script for entry in affected)

    def _truncated(self, database: EmbeddedDatabase, identifiers: set[str]) -> list[TableDef]:
        """Returns the tables that a TRUNCATE empties, or [] if it does more, such as restarting a sequence."""
        affected = load_affected(database, identifiers)
        database.refuse_broken(entry for entry in affected if entry.kind in (EntryKind.FOREIGN_KEY, EntryKind.TRIGGER))
        database.objects.by_id()
        try:
            database.connection.run(f"BEGIN; {set_clock_sql(self.request.now_us, self.request.session)}")
            # TRUNCATE gives each table that it empties, and each sequence that it restarts, a new file.
            before = set(map(tuple, database.connection.rows(_FILES)))
            run_ddl(database, 0, self.request.statements[0], self.request.times)
            renewed = [
                database.entry_of(id) for id, file in database.connection.rows(_FILES) if (id, file) not in before
            ]
            database.vacuum.count_dead_entries(len(renewed))
        finally:
            database.roll_back()
        tables = [entry for entry in renewed if entry and entry.kind == EntryKind.TABLE and entry.id != CATALOG_TABLE]
        return sorted(tables, key=lambda table: table.id) if tables == renewed else []

    def _plan_change(self, database: EmbeddedDatabase, identifiers: set[str], with_keys: bool) -> DdlPlan:
        """Makes dry runs until PostgreSQL has seen all entries that matter, and returns the plan. It may instead ask
        the gateway for the values of sequences.

        Without `with_keys`, it raises NeedsForeignKeys if the change turns out to concern foreign keys.
        """
        callers: list[TableDef] = []  # of the functions that the change overloads
        inlining: list[TableDef] = []  # the indexes and tables that may inline what it changes
        while True:
            affected = load_affected(database, identifiers, with_keys, callers, inlining)
            database.refuse_broken(inlining)
            unread_sequences = [
                entry
                for entry in affected
                if entry.kind == EntryKind.SEQUENCE and entry.id not in self.request.last_values
            ]
            if unread_sequences and "alter" in identifiers and identifiers & _CHANGES_LIMITS:
                nothing = PlannedChange(database.entries.version)
                return DdlPlan(nothing, [], unread_sequences=[without_ddl(entry) for entry in unread_sequences])
            names = {entry.name for entry in affected}
            try:
                run = partial(self._dry_run, database, names, inlining, init_sequences_sql(self.request, affected))
                # PostgreSQL evaluates the default of a new column even for an empty table.
                may_evaluate = identifiers >= {"alter", "add", "default"} and not self.request.is_restore
                dry_run = (
                    with_time_input(database, self.request.statements, identifiers_of(self.request), [], run)
                    if may_evaluate
                    else run(False)
                )
                # PostgreSQL may have chosen a name that belongs to an entry which the embedded database does not hold.
                new_objects = [obj for obj in dry_run.after.values() if obj.name not in names]
                taken = {obj.short_name for obj in new_objects if database.entries.table(obj.name)}
                if not with_keys and any(
                    obj.kind == EntryKind.FOREIGN_KEY and obj.short_name in taken for obj in new_objects
                ):
                    raise NeedsForeignKeys
                if any(obj.kind == EntryKind.EXTENSION for obj in new_objects):
                    members = text.identifiers_in(database.connection.rows(_MEMBERS)[0][0])
                    taken |= {entry.short_name for entry in database.entries.mentioned(members)}
                new_callers = [entry for entry in overloads.callers(database.entries, dry_run) if entry not in callers]
                callers += new_callers
                if taken <= identifiers and all(entry.name in names for entry in new_callers):
                    return self._plan_with_fill(database, dry_run, callers + inlining)
            except NeedsCallers as needed:
                inlining += needed.callers
                continue
            finally:
                database.roll_back()
                if any(map(is_type_command, self.request.statements)) and database.connection.is_open:
                    # In the cached plans of setup/, a call may have become a cast to a type that is gone now.
                    database.connection.send("DISCARD PLANS")
            identifiers |= taken  # the next dry run has these entries too

    def _plan_with_fill(self, database: EmbeddedDatabase, dry_run: DryRun, callers: list[TableDef]) -> DdlPlan:
        """Returns the plan for a dry run, including what PostgreSQL was not told: the rows from a query, and ON COMMIT
        (planning/creation.py). A statement with these comes alone, or with the script of its own object.
        """
        creations = [creation for creation in map(_creation_in, self.request.statements) if creation.is_more_than_ddl]
        fill = None
        for creation, (id, obj) in product(creations, dry_run.after.items()):
            if obj.kind == EntryKind.TABLE and (
                id not in dry_run.before or dry_run.before[id].filenode != obj.filenode
            ):
                obj.on_commit = creation.on_commit or obj.on_commit
                obj.is_populated |= creation.fills
                fill = fill_of(database, creation, obj) if creation.fills and not self.request.is_restore else None
        built_in = grants.changed_built_ins(database, self.request.statements)
        built_in += public_schema.changed_entry(database, dry_run)
        unloaded = broken.dropped_along(database, dry_run, any(entry.script == PUBLIC_DROPPED for entry in built_in))
        plan = plan_change(self.request, database.entries, dry_run, database.names, built_in, unloaded)
        # A restore that publishes a table puts it among the objects of others, which may take over its calls.
        if not (self.request.is_restore and self.request.is_alone):
            overloads.refuse_foreign_callers(database, dry_run, callers)
            refuse_unloadable(database, dry_run, callers)
        plan.fill = fill
        plan.warnings = database.connection.warnings
        return plan

    def _dry_run(
        self,
        database: EmbeddedDatabase,
        names: set[str],
        inlining: list[TableDef],
        init_sql: str,
        replaces_time_input: bool,
    ) -> DryRun:
        """Runs the statements, and describes the objects with these `names`, and the new ones, before and after. It
        leaves the transaction open for the caller to roll back.
        """
        database.connection.warnings = []
        objects = database.objects.by_id()
        ids = database.objects.ids_of(names)
        database.connection.run(f"BEGIN; {set_clock_sql(self.request.now_us, self.request.session)}; {init_sql}")
        before = describe_before(database, ids)
        shard_by = dict[str, tuple[str, ...]]()
        if inlining:
            database.connection.run("CALL txstore_forget_inlined()")
        if prelude := public_schema.prelude_sql(database, self.request.statements, names):
            database.connection.run(prelude)
        is_restore = self.request.is_restore
        if is_restore or not self.request.context.checks_bodies:
            database.connection.run("SET LOCAL check_function_bodies = off")
        if is_restore:  # a domain may refuse a constant by now
            database.connection.run(suspend_rules_sql([]))
        if replaces_time_input:
            database.connection.run(time_input.REPLACE_SQL)
        for number, sql in enumerate(self.request.statements):
            with _stubbing(database, [sql] if is_restore else []):
                stmt = run_ddl(database, number, sql, self.request.times)
            previous = objects
            objects = database.objects.read(ids)
            if stmt.name_list is not None:  # the statement has SHARD BY
                shard_by |= {
                    id: stmt.name_list for id in objects.keys() - previous.keys() if objects[id].kind == EntryKind.TABLE
                }
        if is_restore:
            database.connection.run("CALL txstore_resume_constraints()")
        with reading_printed_texts():
            after = describe_after(database, objects, before)
        database.connection.run(PAUSE_CODE_SQL)  # the trials plan expressions with our own role
        old_names = {obj.name for obj in before.values()}
        refuse_other_sessions([obj for obj in after.values() if obj.name not in old_names], self.request.context)
        examined = frozenset([entry.name for entry in inlining])
        if not is_restore:
            _refuse_indexes_that_query(after, before)
        if keys := ",".join(
            [id for id, obj in after.items() if obj.kind == EntryKind.FOREIGN_KEY and obj != before.get(id)]
        ):
            with _stubbing(database, self.request.statements if is_restore else []):
                database.connection.run(f"CALL txstore_try_foreign_keys('{{{keys}}}')")
        return DryRun(self.request.statements, before, after, shard_by, is_restore, examined)


@contextmanager
def _stubbing(database: EmbeddedDatabase, statements: list[str]) -> Iterator[None]:
    """Encloses work on these statements of a restore, which get stubs as in loading (catalog/scripts.py)."""
    scripts = list(filter(_MAY_INLINE.match, statements)) if database.connection.is_watched else []
    if scripts:
        database.connection.run(stub_sql("; ".join(scripts)))
    yield
    if scripts:
        database.connection.run(UNSTUB_SQL)


def _plan_database(database: EmbeddedDatabase, request: DdlRequest) -> DdlPlan:
    """Plans a statement that creates, alters or drops a database. PostgreSQL only checks its syntax, its setting and
    its locale.
    """
    if len(request.statements) > 1:
        raise NotSupported("a statement about a database together with others: send it alone", sqlstate="25001")
    database.connection.describe(request.statements[0])  # this only checks the syntax
    command = database_commands.parse(request.statements[0])
    if command.setting and command.value is not None:
        setting = f"{quote(command.setting)} TO {quote_literal(command.value)}"
        # A name with a dot is a custom setting, which may have any value.
        try:  # PostgreSQL validates the default of a role in the same way
            database.connection.run("BEGIN" if "." in command.setting else f"BEGIN; ALTER ROLE txstore SET {setting}")
        finally:
            database.roll_back({})
    plan = DatabasePlanner(request, command, process.catalogs.whole(request.layer)).plan()
    for entry in plan.planned.change.put if command.action == DatabaseAction.CREATE else ():
        if isinstance(entry.detail, DatabaseDef) and entry.detail.locale not in (Locale(), DEFAULT_LOCALE):
            check_locale(entry.detail.locale)
    return plan


def _creation_in(sql: str) -> Creation:
    return read_creation(text.read(sql, ParameterStyle.NUMBERED))


def _refuse_indexes_that_query(after: dict[str, PgObject], before: dict[str, PgObject]) -> None:
    """Raises NotSupported for a new index whose function in SQL uses a table. The sandbox would refuse each row."""
    for index in [obj for id, obj in after.items() if obj.kind == EntryKind.INDEX and id not in before]:
        for function in filter(None, [after.get(str(id)) for id in index.depends_on]):
            if function.kind == EntryKind.FUNCTION and "\n LANGUAGE sql\n" in routines.head_of(function.script):
                nodes = list(nodes_in(tree_of(quoted_body(function.script) or function.script)))
                queries = {node["ctename"] for key, node in nodes if key == "CommonTableExpr"}
                relations = [node for _, node in nodes if "relname" in node and node["relname"] not in queries]
                if any(node.get("schemaname") not in _CATALOGS and node["relname"][:3] != "pg_" for node in relations):
                    feature = f"an index whose function {function.short_name} uses a table"
                    raise NotSupported(f"{feature}: index a column that a trigger fills")


def init_sequences_sql(request: DdlRequest, affected: list[TableDef]) -> str:
    """Returns the statements that give the affected sequences their last values, against which PostgreSQL checks new
    limits. A sequence that the request has no value for gets its first one.

    All are marked as called (`is_called`). RESTART clears that mark, so the dry run's description shows it.
    """
    sequences = [entry for entry in affected if entry.kind == EntryKind.SEQUENCE]
    values = [request.last_values.get(entry.id, definition_of(entry).first) for entry in sequences]
    return set_sequences_sql(sequences, [SequenceState(value, True) for value in values])


def identifiers_of(request: DdlRequest) -> set[str]:
    """Returns the identifiers in the request's statements, including those in the bodies of routines."""
    return {
        short_name
        for sql in request.statements
        for short_name in (names_in if "$" in sql else text.identifiers_in)(sql)
    }


def load_affected(
    database: EmbeddedDatabase,
    identifiers: set[str],
    with_keys: bool = True,
    callers: Sequence[TableDef] = (),
    unnamed: Sequence[TableDef] = (),
) -> list[TableDef]:
    """Loads and returns everything that DDL with these identifiers may change, together with what that needs.
    `with_keys` includes the foreign keys that it does not name. The `callers` count too (overloads.py), and the
    `unnamed` entries may change as if it had named them."""
    if identifiers & _DEFINES_CODE:
        database.connection.watch()
    database.is_changing = True
    neighbours = partial(_affected, database.entries, "truncate" in identifiers, with_keys)
    named = database.entries.mentioned(identifiers)
    database.load([*database.entries.implicit.values(), *database.entries.path_schemas, *named])
    # An extension or a collation may have many dependents. They are left out unless the DDL has the keyword EXTENSION
    # or COLLATION, without which it cannot change one.
    named = [
        entry
        for entry in named
        if entry.kind not in (EntryKind.EXTENSION, EntryKind.COLLATION) or entry.kind in identifiers
    ]
    affected = database.with_dependencies([*closure([*named, *unnamed], neighbours), *callers])
    database.load(affected)
    database.load(overloads.candidates(database.entries, affected))
    return [entry for entry in affected if entry.kind != EntryKind.SEQUENCE or entry.name not in database.broken]


def _affected(entries: Catalog, truncates: bool, with_keys: bool, entry: TableDef) -> list[TableDef]:
    """Returns what may change together with an entry: its dependents, its own sequences, and the table of a part. It
    leaves out schemas, and the entries that a change is still filling.
    """
    depends_on = entries.dependencies(entry)
    is_part = entry.kind in (EntryKind.INDEX, EntryKind.SEQUENCE) or (entry.kind == EntryKind.FOREIGN_KEY and truncates)
    candidates = [
        *(related for related in entries.dependents(entry) if with_keys or related.kind != EntryKind.FOREIGN_KEY),
        *(related for related in depends_on if related.kind == EntryKind.SEQUENCE),
        *depends_on[: int(is_part)],  # a part's first dependency is its table
    ]
    return [related for related in candidates if not related.job_id and related.kind != EntryKind.SCHEMA]


def run_ddl(database: EmbeddedDatabase, number: int, sql: str, times: TimeSettings) -> text.StatementText:
    """Adapts one DDL statement, and runs it as the client in the open transaction. Returns the text that has run.

    Raises StoreError, with `number` as the position of the statement in its request.
    """
    try:
        stmt = without_database(text.read(sql, ParameterStyle.NUMBERED), database.entries.database.short_name)
        stmt = with_temp_schema(stmt, database.context)
        creation = read_creation(with_calls(database.connection, stmt))
        stmt, is_temporary = placed(database, creation)
        if is_temporary:
            database.connection.run(f"CALL txstore_create_temp_schema({quote_literal(database.context.temp_schema)})")
        switch = read_switch(stmt.sql) if database.is_admin else None
        if switch is not None:
            stmt = stmt.edited(switch.edits)
        grants.prepare(database, stmt.sql)
        if mutes_triggers := database.entries.has_code and is_truncate(sql):
            database.connection.run("CALL txstore_mute(NULL, false)")
        enter(database, times)
        if syntax_of(sql).keeps_search_path:
            _use_written_path(database)
        if creation.is_concurrent:
            check_concurrent_refresh(database, creation)
        stmt = stmt.edited(ddl_time_literals(database.connection, stmt.sql))
        with client_error_positions(stmt):
            database.connection.execute(stmt.sql, [None] * creation.parameter_count)
        switched_table = switch and switch.table_id(database.connection)
        leave(database, times)
        if mutes_triggers:
            database.connection.run("CALL txstore_unmute()")
        if switch and switched_table:
            database.connection.run(f"CALL txstore_switch_keys({switched_table}, {switch.disables})")
        refuse_physical_conversion(stmt.sql)
        if database.connection.is_watched:
            database.connection.run("CALL txstore_refuse_overloads()")
    except StoreError as error:
        error.info.statement = number
        raise
    return stmt


def _use_written_path(database: EmbeddedDatabase) -> None:
    """Sets the search path as the client has written it, for a SET search_path FROM CURRENT. That must store "$user",
    for which the context has the name of the role, and must not store the name of the temporary schema.
    """
    context = database.context
    ((path, role),) = database.connection.rows("SELECT pg_catalog.current_setting('search_path'), CURRENT_USER")
    written = database_commands.schemas_in(path)
    resolved = [schema for schema in database_commands.resolve_search_path(path, role) if schema != "pg_temp"]
    lasting = [schema for schema in context.search_path if schema != context.temp_schema]
    if "$user" in written or context.temp_schema:
        stored = written if resolved == lasting else lasting  # code may have another path than its session
        database.connection.run(f"SET LOCAL search_path = {', '.join(map(quote, stored)) or quote_literal('')}")


class BackfillPage(msgspec.Struct, array_like=True, tag="convert"):
    """A task that applies a schema change to one page of existing rows, which are `packed`.

    It returns the steps that write the page to the new table and the new indexes, and the checks of new foreign keys.
    `seed` makes hidden keys, and `seq_states` has the states of the pass's sequences.

    The engine does not enforce every unique index. So the answer's `dependent_reads` say which rows of the new table
    may conflict, and another run compares the page with these `conflicting_rows`.
    """

    result_type: ClassVar[Any] = GatherResult

    request: DdlRequest
    table_pass: TablePass
    packed: PackedRows
    seq_states: list[SequenceState]
    seed: bytes
    conflicting_rows: PackedRows = []

    def run(self, evaluator: Evaluator) -> GatherResult:
        return with_database(evaluator, 0, self._convert, self.request.layer, self.request.context)

    def _convert(self, database: EmbeddedDatabase) -> GatherResult:
        database.version_checks.drop_all()
        table_pass = self.table_pass
        source = self.table_pass.source
        current = database.entries.table(source.name)
        if current is None or (current.id, current.version) != (source.id, source.version):
            return GatherResult(is_stale=True)
        stored = rows.unpack(source, self.packed)
        database.load(named := loader.named_in(database.entries, source, stored))
        try:
            with_time_input(
                database,
                self.request.statements,
                identifiers_of(self.request),
                stored,
                partial(self._fill_and_change, database, stored),
            )
            with loader.refusing_virtual_errors([table_pass.target]):
                (result,) = database.connection.run(loader.select_all_sql(table_pass.target, table_pass.indexes))
            states = read_sequences(database, table_pass.sequences) if table_pass.sequences else []
            self._refuse_older_sequences(database)
            loader.refuse_unreadable(database.connection, table_pass.target)
            if self.conflicting_rows:
                self._load_conflicting_rows(database)
        finally:
            database.roll_back({source.sql_name: len(stored)})
            database.roll_back()
        fetched = loader.parse_rows(result, table_pass.target, table_pass.indexes, set())
        loader.refuse_new_names(database.entries, table_pass.target, [new.row for new in fetched], named)
        if table_pass.target.has_hidden_key and table_pass.copies:
            loader.assign_hidden_keys(table_pass.target, fetched, self.seed)
        elif table_pass.target.has_hidden_key and table_pass.indexes:
            loader.restore_hidden_keys(table_pass.target, fetched, stored)
        written = self._to_result(fetched, states)
        written.is_converted = table_pass.copies and not loader.is_same(table_pass.target, fetched, stored)
        return written

    def _fill_and_change(self, database: EmbeddedDatabase, stored: list[Row], replaces_time_input: bool) -> None:
        """Loads the rows and runs the DDL, and leaves the transaction open.

        If `TablePass.names` is None, the rows come first, and the DDL converts them. Otherwise the DDL runs on the
        empty table, and the rows are then loaded into these columns, which checks them and fills the others.
        """
        table_pass = self.table_pass
        connection = database.connection
        affected = load_affected(database, identifiers_of(self.request))
        init_sql = init_sequences_sql(self.request, affected)
        clock = loader.set_clock_sql(self.request.now_us, self.request.session)
        keys = loader.prepare_keys_sql(table_pass.indexes, self.request.times, skips_loaded=False)
        connection.run(f"BEGIN; {init_sql}; CALL txstore_invalidate_fks(); {clock}; {keys}; {loader.GUARD_CODE_SQL}")
        existing_rules = self._existing_rules(database)
        if table_pass.names is None:
            script, data = loader.copy_in(table_pass.source, stored)
            resuming = loader.resume_rules_sql()
            try:
                connection.run(f"{loader.suspend_rules_sql([table_pass.source])}; {script}; {resuming}", [data])
            except BadRequest, TooLarge:
                report_damage(database, table_pass.source, stored)
                raise
        if replaces_time_input:
            connection.run(time_input.REPLACE_SQL)
        restores_foreign_keys = self.request.is_restore and bool(table_pass.checks) and not table_pass.indexes
        for number, sql in enumerate(self.request.statements):
            with _stubbing(database, [sql] if restores_foreign_keys else []):
                run_ddl(database, number, sql, self.request.times)
        if table_pass.names is not None:
            times = loader.time_settings_sql(self.request.times)  # for new CHECKs, and the defaults of new columns
            settings = set_sequences_sql(table_pass.sequences, self.seq_states)
            script, data = self._copy_as_client(database, stored)
            ((spared,),) = connection.rows(f"SELECT '{existing_rules}'::oid[] || ARRAY({_NOT_VALID})")
            suspending = f"CALL txstore_disable_fk_checks(); CALL txstore_suspend('{spared}')"
            with _as_existing_rows():
                connection.run("; ".join([times, suspending, settings, script]), [data])
        leave(database, self.request.times)

    def _copy_as_client(self, database: EmbeddedDatabase, stored: list[Row]) -> tuple[str, bytes]:
        """Returns the statements and the data that load the rows after the DDL, as the client's role.

        New defaults and CHECKs need the client's search path. But values such as a REGCLASS need the default one.
        """
        table_pass = self.table_pass
        table = table_pass.source if table_pass.copies else table_pass.target
        name = table_pass.target.sql_name
        name = name if len(tokenize(name)) > 1 else f"public.{name}"
        grant = f"GRANT INSERT ON {name} TO PUBLIC"  # its owner may have given that up
        names_objects = loader.named_in(database.entries, table_pass.source, stored)
        added = [column.missing_value for column in table.columns[len(table_pass.source.columns) :]]
        filled = [row + added for row in stored]
        client = f"{grant}; {enter_sql(database, self.request.times)}"
        if not names_objects:
            return loader.copy_in(table, filled, name, table_pass.names, enter_sql=client)
        return loader.copy_by_scratch_table(
            table, filled, name, table_pass.names or {}, set_role_sql(database), enter_sql=client
        )

    def _existing_rules(self, database: EmbeddedDatabase) -> str:
        """Returns the ids of the rules (loader.py) that need no new check, as the text of an array. A domain that the
        change names may be new to the rows, and a constraint that is NOT VALID may become valid, so these are left out.
        """
        mentioned = database.entries.mentioned(identifiers_of(self.request))
        named = [entry for entry in mentioned if entry.kind in (EntryKind.TYPE, EntryKind.DOMAIN)]
        excluded = [entry for entry in database.with_dependencies(named) if entry.kind == EntryKind.DOMAIN]
        rules = f"SELECT unnest({loader.rules_sql([self.table_pass.source], excluded)})"
        return database.connection.rows(f"SELECT ARRAY({rules} EXCEPT {_NOT_VALID})")[0][0]

    def _load_conflicting_rows(self, database: EmbeddedDatabase) -> None:
        """Adds the rows that may conflict with the page, so that PostgreSQL reports a duplicate. Only the unique
        indexes and the exclusion constraints validate them.
        """
        target = self.table_pass.target
        script, data = loader.copy_in(target, rows.unpack(target, self.conflicting_rows), runs_code=True)
        unique = "SELECT indexrelid FROM pg_index WHERE indisunique OR indisexclusion"
        others = f"SELECT unnest({loader.rules_sql([target])}) EXCEPT {unique}"
        ((ids,),) = database.connection.rows(f"SELECT ARRAY({others})")
        prelude = f"CALL txstore_disable_fk_checks(); CALL txstore_suspend('{ids}'); SET CONSTRAINTS ALL IMMEDIATE"
        database.connection.run(f"{prelude}; {script}", [data])

    def _refuse_older_sequences(self, database: EmbeddedDatabase) -> None:
        """Raises NotSupported if the change has drawn from an existing sequence. The embedded database does not know
        which values that has given out.
        """
        used = "SELECT seqrelid::regclass FROM pg_sequence WHERE txstore_last_value(seqrelid) IS NOT NULL"
        for (name,) in database.connection.rows(used):
            if all(name != sequence.sql_name for sequence in self.table_pass.sequences):
                raise NotSupported(f"filling a column from the existing sequence {name}: add it, and then use UPDATE")

    def _to_result(self, fetched: list[loader.FetchedRow], states: list[SequenceState | None]) -> GatherResult:
        """Returns the writes, checks and further reads for the converted rows."""
        table_pass = self.table_pass
        context = ReadContext(0, self.request.shards)
        new_rows = TableDelta(table_pass.target, added=[new.row for new in fetched])
        entries = [new.entries(table_pass.target, table_pass.indexes) for new in fetched]
        changed = [new_rows] if table_pass.copies else []
        for at, index in enumerate(table_pass.indexes):
            added = [entry for of_row in entries if (entry := of_row[at]) is not None]
            delta = TableDelta(index, added=added)
            # A concurrent writer may have added the entries already, so they are deleted first.
            if not (table_pass.copies or table_pass.is_private):
                if index.calls_routine:
                    delta.removed_pointers = [rows.key_of(table_pass.target, row) for row in new_rows.added]
                else:
                    delta.removed = added
            changed.append(delta)
        checks = [check for template in table_pass.checks for check in changes.new_children(template, new_rows)]
        dependent_reads = [
            changes.with_same_keys(context, table_pass.target, delta) for delta in changed if _is_compared(delta.table)
        ]
        return GatherResult(
            steps=encoded_steps(context, changed), dependent_reads=dependent_reads, checks=checks, seq_states=states
        )


@contextmanager
def _as_existing_rows() -> Iterator[None]:
    """Rewords the violation of a constraint as one by an existing row. PostgreSQL takes the rows that are loaded after
    the DDL for new ones, and would say so.
    """
    try:
        yield
    except ConstraintViolation as error:
        if match := _NEW_ROW.fullmatch(error.info.message):
            error.info.message = f"check constraint {match[2]} of relation {match[1]} is violated by some row"
        elif match := _NEW_NULL.fullmatch(error.info.message):
            error.info.message = f"{match[1]} contains null values"
        raise


def _is_compared(entry: TableDef) -> bool:
    """Returns whether the entry is a unique index that the engine does not enforce, so that PostgreSQL must compare the
    rows.
    """
    index = entry.detail
    return (
        isinstance(index, IndexDef)
        and index.is_unique
        and (index.timing != ConstraintTiming.IMMEDIATE or not index.is_lossless)
    )
