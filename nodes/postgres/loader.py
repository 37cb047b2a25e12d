"""Moves rows into the embedded database's tables, and reads them back together with their index entries.

Rows go in by COPY, or by a prepared INSERT if they are few, because a pipeline can have no COPY. They come back by a
SELECT that also computes their keys in the store's indexes. A table without a usable primary key has a *hidden key* in
the store. PostgreSQL does not have that column, so it is put back here.

A table's *rules* are its CHECKs, its domains and its indexes. A stored row may break one: its CHECK may depend on the
date or the time zone, or it may be too long for an index that never saw it. COPY always applies the rules. So callers
suspend them (`suspend_rules_sql`), either at once or after a first attempt has failed.

A *ctid* is the place of a row's version in PostgreSQL's table. An update gives the row a new one.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import NamedTuple

import msgspec

from nodes.graphs import closure
from nodes.postgres.catalog.database import SCRATCH_SCHEMA, EmbeddedDatabase
from nodes.postgres.catalog.scripts import PAUSE_CODE_SQL
from nodes.postgres.client.connection import PostgresConnection, Result, texts
from nodes.postgres.client.prepared import Command
from nodes.sql.catalog import Catalog
from nodes.sql.gather import indexes
from nodes.sql.gather.rows import Row, key_of
from nodes.sql.gather.unused_columns import filler_of
from nodes.sql.routines import has_index_with_code, is_checked_by_routine, needs_routine
from nodes.sql.schema import BYTEA, OBJECT_ID_TYPES, TEXT, ColumnDef, EntryKind, TableDef
from nodes.sql.text import identifiers_in
from nodes.sql.values import datetimes, types
from nodes.sql.values.types import may_be_unreadable
from txstore.errors import BadRequest, NotSupported, StoreError, TooLarge
from txstore.protocol.lexer import tokenize
from txstore.protocol.quoting import quote, quote_literal
from txstore.protocol.requests import TimeSettings, Value
from txstore.protocol.roles import ADMIN
from txstore.protocol.zones import rules_of

ANALYSED_ROWS = 500  # PostgreSQL needs statistics to find a good plan for more rows
MAX_CACHED_TABLES = 512  # the statements for so many tables are kept

OWN_ROLE_SQL = "CALL pg_catalog.txstore_become('txstore')"  # ends the role of a client, or of a table's owner
# Until the rollback, the planner runs users' code only while the transaction has another role than ours.
GUARD_CODE_SQL = f"SET LOCAL txstore.guards_code = on; {PAUSE_CODE_SQL}"
STORED_TIMES = TimeSettings("UTC", "ISO, MDY", "postgres")  # stored texts have these settings, whatever the session's
_GEOMETRIC_INDEX = re.compile(r" USING (sp)?gist .*\b(point|box|polygon|circle)\b", re.I | re.S)


class FetchedRow(NamedTuple):
    """Holds a row with all columns of its table. `keys` has the values of each index's keys, or None if a partial
    index leaves the row out. `position` is its ctid."""

    row: Row
    keys: list[list[Value] | None]
    position: bytes

    def entries(self, table: TableDef, index_defs: Sequence[TableDef]) -> list[Row | None]:
        """Returns the row's entry in each of the indexes, or None where a partial index leaves it out."""
        key = key_of(table, self.row)
        return [
            None if key_values is None else indexes.entry(index, key_values, key)
            for index, key_values in zip(index_defs, self.keys, strict=True)
        ]


def set_clock_sql(now_us: int, session: str, statement_us: int = 0) -> str:
    """Returns the statements that set what the functions for the clock and the session show (setup/).

    `now_us` is the time of the transaction, and `statement_us` that of the statement, in microseconds. `session` is
    JSON, as in `Statement`.
    """
    now, statement = clock_texts(now_us, statement_us)
    times = f"SET LOCAL txstore.now = '{now}'; SET LOCAL txstore.statement_time = '{statement}'"
    return f"{times}; SET LOCAL txstore.session = {quote_literal(session or '{}')}"


def clock_texts(now_us: int, statement_us: int) -> list[str | None]:
    """Returns the values of the settings txstore.now and txstore.statement_time."""
    return [datetimes.timestamptz_to_text(time_us) for time_us in (now_us, max(now_us, statement_us))]


def time_settings_sql(times: TimeSettings) -> str:
    """Returns the statements that apply a session's settings, or "" if it has the default ones. Raises BadRequest."""
    if times.zone:
        rules_of(times.zone)  # this refuses an unknown zone
    values = {"TimeZone": times.zone, "DateStyle": times.date_style, "IntervalStyle": times.interval_style}
    return "; ".join([f"SET LOCAL {name} = {quote_literal(value)}" for name, value in values.items() if value])


def avoid_indexes_sql(entries: Catalog, tables: Iterable[TableDef]) -> str:
    """Returns the statements that turn off index scans if a table may have a GiST index over shapes, or else "". One
    NaN makes such an index lose other rows, even after it was rolled back."""
    for table in tables:
        for index in [dependent for dependent in entries.dependents(table) if "gist (" in dependent.script]:
            if _GEOMETRIC_INDEX.search(" ".join([index.script, *(column.type for column in table.columns)])):
                return "SET LOCAL enable_indexscan = off; SET LOCAL enable_bitmapscan = off"
    return ""


def rules_sql(tables: Iterable[TableDef], excluded: Iterable[TableDef] = ()) -> str:
    """Returns an expression for the ids of the tables' CHECKs and indexes, and of the constraints of all domains but
    the `excluded` ones."""
    return f"txstore_rules({_array(tables)}::regclass[], {_array(excluded)}::regtype[])"


def suspend_rules_sql(tables: Iterable[TableDef]) -> str:
    """Returns the statement after which the tables take any stored row."""
    return f"CALL txstore_suspend({rules_sql(tables)})"


def resume_rules_sql(written: Iterable[TableDef] = (), resolves_conflicts: bool = False, skipped: str = "'{}'") -> str:
    """Returns the statement after which new rows of the `written` tables are validated again. `skipped` is an
    expression for the ids of indexes that are not needed."""
    return _with_writers_times(f"CALL txstore_resume({_array(written)}::regclass[], {resolves_conflicts}, {skipped})")


def guard_code_sql(database: EmbeddedDatabase, tables: Iterable[TableDef]) -> str:
    """Returns GUARD_CODE_SQL if our own statements on these tables could run a user's code, or else "".

    Each of them plans the expressions of the table's indexes, before it can switch to the role of its owner.
    """

    def may_run_code(index: TableDef) -> bool:
        # Only the script has the expressions that the store does not keep, such as those of a GiST index.
        return _may_run_code(index) or (")::" in index.script and needs_routine(database.entries, [index]))

    def needs_guard(table: TableDef) -> bool:
        index_defs = [entry for entry in database.entries.dependents(table) if entry.kind == EntryKind.INDEX]
        with_code = list(filter(may_run_code, index_defs))
        return any(index.calls_routine for index in with_code) or database.may_use_domain(with_code)

    needs = [database.derived((guard_code_sql, table.id), partial(needs_guard, table)) for table in tables]
    database.vacuum.count_dead_entries(5 * any(needs))
    return GUARD_CODE_SQL if any(needs) else ""


def without_triggers(database: EmbeddedDatabase, tables: list[TableDef], fills: list[Command]) -> list[Command]:
    """Returns the commands that fill these tables, enclosed in those that keep their triggers from firing.

    The setting session_replication_role would do that too, but each change of it discards all plans.
    """
    if not (muted := [table for table in tables if _has_insert_trigger(database, table)]):
        return fills
    database.vacuum.count_dead_entries(len(muted))
    return [Command(f"CALL txstore_mute({_array(muted)}::regclass[], false)"), *fills, Command("CALL txstore_unmute()")]


def _array(entries: Iterable[TableDef]) -> str:
    return f"ARRAY[{', '.join([quote_literal(entry.sql_name) for entry in entries])}]"


def copy_in(
    table: TableDef,
    rows: Sequence[Row],
    sql_name: str = "",
    names: dict[int, str] | None = None,
    runs_code: bool = False,
    enter_sql: str = "",
    analyses: bool = True,
    projection: tuple[int, ...] = (),
) -> tuple[str, bytes]:
    """Returns the statements that fill in the rows, and the data for their COPY. By default they go to the table
    itself. Otherwise `names` maps the positions of columns to their names in the table `sql_name`.

    If an index or a generated column `runs_code`, that runs as the table's owner. A COPY that also computes defaults
    needs `enter_sql`, and a role that may insert. A caller that only reads all rows back needs no `analyses`. If
    `projection` has positions, the other columns get their fillers (nodes/sql/gather/unused_columns.py)."""
    if names is None:
        names = {position: table.columns[position].name for position in table.loaded_columns}
    sql_name = sql_name or table.sql_name
    printed = [
        _printed(table.columns[position].type, [row[position] for row in rows])
        if not projection or position in projection
        else _printed(TEXT, [filler_of(table.columns[position])]) * len(rows)
        for position in names
    ]
    data = "\n".join(map("\t".join, zip(*printed, strict=True))) + "\n" if names else "\n" * len(rows)
    column_list = f" ({', '.join(map(quote, names.values()))})" if names else ""
    analyze = f"; {analyze_sql(sql_name)}" if analyses and len(rows) > ANALYSED_ROWS else ""
    script = f"COPY {sql_name}{column_list} FROM STDIN"
    if enter_sql:
        script = f"{enter_sql}; {script}; {OWN_ROLE_SQL}; SET LOCAL search_path TO DEFAULT"
    elif runs_code or (table.calls_routine and len(names) < len(table.visible)):
        script = _with_writers_times(f"{script} WHERE {act_as_owner_sql(sql_name)}; {OWN_ROLE_SQL}")
    script = as_table(table, script, sql_name)
    return _taking_generated(table, sql_name, names, script) + analyze, data.encode()


def copy_by_scratch_table(
    table: TableDef, rows: Sequence[Row], sql_name: str, names: dict[int, str], role_sql: str, enter_sql: str
) -> tuple[str, bytes]:
    """Works like `copy_in`, but reads the rows' texts after `role_sql`, and so under the default search path. Only the
    table's defaults and CHECKs follow `enter_sql`.
    """
    scratch = f"{SCRATCH_SCHEMA}.copied"
    columns = ", ".join(map(quote, names.values()))
    create = f"CREATE SCHEMA {SCRATCH_SCHEMA}; CREATE TABLE {scratch} AS SELECT {columns} FROM {sql_name} WITH NO DATA"
    grant = f"GRANT USAGE ON SCHEMA {SCRATCH_SCHEMA} TO PUBLIC; GRANT SELECT, INSERT ON {scratch} TO PUBLIC"
    copy = f"{role_sql}; COPY {scratch} FROM STDIN; {OWN_ROLE_SQL}"
    insert = f"INSERT INTO {sql_name} ({columns}) OVERRIDING SYSTEM VALUE TABLE {scratch}"
    insert = as_table(table, f"{enter_sql}; {insert}; {OWN_ROLE_SQL}; SET LOCAL search_path TO DEFAULT", sql_name)
    _, data = copy_in(table, rows, names=names)
    return f"{create}; {grant}; {copy}; {_taking_generated(table, sql_name, names, insert)}", data


def _taking_generated(table: TableDef, sql_name: str, names: dict[int, str], script: str) -> str:
    """Encloses a script that fills these columns, so that generated ones count as ordinary ones meanwhile."""
    generated = [quote_literal(name) for position, name in names.items() if table.columns[position].is_generated]
    toggle = f"CALL txstore_toggle_generated({quote_literal(sql_name)}, ARRAY[{', '.join(generated)}])"
    return f"{toggle}; {script}; {toggle}" if generated else script


def _has_insert_trigger(database: EmbeddedDatabase, table: TableDef) -> bool:
    """Returns whether loading rows may fire one of the table's triggers."""

    def find() -> bool:
        parts = database.entries.parts(table)
        return any(part.kind == EntryKind.TRIGGER and "INSERT" in part.script.upper() for part in parts)

    return database.entries.has_code and database.derived((_has_insert_trigger, table.id, table.version), find)


def takes_inserts(database: EmbeddedDatabase, table: TableDef) -> bool:
    """Returns whether `insert_rows` can fill the table, and `select_all_sql` read it, without running a user's code
    and without any preparation.
    """
    return database.derived((takes_inserts, table.id, table.version), lambda: _takes_inserts(database.entries, table))


def _takes_inserts(entries: Catalog, table: TableDef) -> bool:
    if table.is_materialized_view or table.calls_routine or not table.loaded_columns or entries.staged(table):
        return False
    if any(map(_may_run_code, entries.indexes(table))):
        return False
    return not is_checked_by_routine(entries, table) and not has_index_with_code(entries, table)


def insert_rows(table: TableDef, rows: Sequence[Row], projection: tuple[int, ...] = ()) -> Command:
    """Returns the command that fills in the rows. The table must be one that `takes_inserts`.

    Its parameter is an array of the table's row type. So the values pass the same input functions as with COPY.
    `projection` is as in `copy_in`.
    """
    sql, record, fields = _insertion(table, projection)
    records = [
        record % tuple(["" if (value := row[position]) is None else to_field(value) for position, to_field in fields])
        for row in rows
    ]
    return Command(sql, ('{"(' + ')","('.join(records) + ')"}',))


@lru_cache(maxsize=MAX_CACHED_TABLES)
def _insertion(
    table: TableDef, projection: tuple[int, ...]
) -> tuple[str, str, list[tuple[int, Callable[[Value], str]]]]:
    """Returns the statement of `insert_rows`, the format of a record, and the position and the printer of each field
    that has a value.
    """
    columns = {position: table.columns[position] for position in table.loaded_columns}
    sent = [position for position in columns if not projection or position in projection]
    names = ", ".join([quote(column.name) for column in columns.values()])
    items = [quote(column.name) if position in sent else _filler_sql(column) for position, column in columns.items()]
    # Without its schema, the type of a table such as `line` would be the built-in one.
    row_type = table.sql_name if len(tokenize(table.sql_name)) > 1 else f"public.{table.sql_name}"
    rows = f"SELECT {', '.join(items)} FROM pg_catalog.unnest($1::{row_type}[])"
    record = ",".join(["%s" if position in sent else "" for position in table.visible])
    fields = [(position, _field_printer(columns[position].type)) for position in sent]
    return f"INSERT INTO {table.sql_name} ({names}) OVERRIDING SYSTEM VALUE {rows}", record, fields


def _filler_sql(column: ColumnDef) -> str:
    filler = filler_of(column)
    return "NULL" if filler is None else quote_literal(filler)


def _field_printer(type: str) -> Callable[[Value], str]:
    """Returns the function that prints a value as a field of a record, which is a quoted element of an array."""
    to_text: Callable[[Value], str] = types.printer(type)
    if _needs_no_escapes(type):
        return to_text
    # The record doubles backslashes and quotes, and the array puts a backslash before each of these.
    return lambda value: '\\"' + to_text(value).replace("\\", "\\\\\\\\").replace('"', '\\"\\"') + '\\"'


def _needs_no_escapes(type: str) -> bool:
    """Returns whether the texts of this type are never empty, and have no character that COPY or a record escapes."""
    return type in types.NATIVE.values() and type not in (*types.TEXTS, BYTEA)


def analyze_sql(sql_name: str) -> str:
    """Returns the statements that analyse a table's columns, but not its objects of CREATE STATISTICS. They must run
    in one transaction.
    """
    toggle = f"CALL txstore_toggle_statistics({quote_literal(sql_name)})"
    return f"{toggle}; ANALYZE {sql_name}; {toggle}"


def act_as_owner_sql(sql_name: str) -> str:
    """Returns the call after which the transaction runs as the table's owner, and code can change no setting."""
    return f"pg_catalog.txstore_act_as_owner({quote_literal(sql_name)})"


def changes_catalog(table: TableDef) -> bool:
    """Returns whether `copy_in` may leave dead rows in PostgreSQL's catalogs, which count towards their next VACUUM."""
    return table.is_materialized_view or (table.calls_routine and any(column.is_generated for column in table.columns))


def as_table(table: TableDef, statement: str, sql_name: str = "") -> str:
    """Adapts a statement that changes the table's rows, so that it also works on a materialized view."""
    if not table.is_materialized_view:
        return statement
    name = quote_literal(sql_name or table.sql_name)
    return f"CALL txstore_as_table({name}, true); {statement}; CALL txstore_as_table({name}, false)"


def named_in(entries: Catalog, table: TableDef, rows: Sequence[Row]) -> list[TableDef]:
    """Returns the entries that values such as a REGCLASS name. PostgreSQL takes these only while it has the entries."""
    positions, of_users_types = _naming_columns(table)
    identifiers = {
        short_name for position in positions for row in rows for short_name in identifiers_in(row[position] or "")
    }
    for position in [at for at in of_users_types if _has_identifier_field(entries, table.columns[at].type)]:
        pieces = {piece for row in rows for piece in re.split(r'[\\"]+', row[position] or "")}  # each level adds quotes
        identifiers |= pieces | identifiers_in(" ".join(pieces))
    return entries.mentioned(identifiers) if identifiers else []


@lru_cache(maxsize=MAX_CACHED_TABLES)
def _naming_columns(table: TableDef) -> tuple[list[int], list[int]]:
    """Returns the positions of the columns of a type such as REGCLASS, and of those of a user's type."""
    columns = {position: table.columns[position].type for position in table.visible}
    return (
        [position for position, type in columns.items() if re.match(OBJECT_ID_TYPES, type.lower())],
        [position for position, type in columns.items() if not types.is_built_in(type)],
    )


def _has_identifier_field(entries: Catalog, type: str) -> bool:
    """Returns whether a user's type has a REGCLASS or the like at any depth. Then all its fields count as names."""
    parts = closure(entries.mentioned(identifiers_in(type)), entries.dependencies)
    return any(re.search(rf" {OBJECT_ID_TYPES}\b", entry.script) for entry in parts)


def refuse_new_names(entries: Catalog, table: TableDef, rows: Sequence[Row], existing: list[TableDef]) -> None:
    """Raises NotSupported if one of the rows names an entry, in a REGCLASS or the like, that is not among the
    `existing` ones. Such a row would become unreadable if the object were dropped or renamed.
    """
    for entry in named_in(entries, table, rows):
        if entry not in existing:
            message = f'storing an object identifier such as regclass for "{entry.short_name}": store it as text'
            raise NotSupported(message)


def refuse_unreadable(connection: PostgresConnection, table: TableDef) -> None:
    """Raises NotSupported for a value that PostgreSQL prints but does not read, such as an overloaded REGPROC, and
    for the REGROLE of a role that may be dropped or renamed."""
    for column in (table.columns[at] for at in table.visible):
        # The ids of the store's users and groups begin at ADMIN.
        if column.type.startswith("REGROLE") and connection.rows(
            f"SELECT 1 FROM {table.sql_name} WHERE {ADMIN} <= ANY(ARRAY[{quote(column.name)}]::oid[]) LIMIT 1"
        ):
            raise NotSupported("storing the regrole of a user or a group: store it as text")
        if column.type.startswith(("REGPROC", "REGOPER", "PG_")):
            try:
                connection.run(f"SELECT count({quote(column.name)}::text::{column.type}) FROM {table.sql_name}")
            except (BadRequest, NotSupported) as error:
                raise NotSupported(f"storing this value of the type {column.type.lower()}: store it as text") from error


def prepare_keys_sql(index_defs: Iterable[TableDef], times: TimeSettings, skips_loaded: bool) -> str:
    """Returns the statement that says how the routines of these indexes compute keys in this transaction, or "".

    They get the writer's `times`, as in PostgreSQL. If it `skips_loaded` rows, only those that are written after a
    savepoint get keys.
    """
    if not any(index.calls_routine for index in index_defs):
        return ""
    pairs = [(times.zone, STORED_TIMES.zone), (times.date_style, STORED_TIMES.date_style)]
    pairs.append((times.interval_style, STORED_TIMES.interval_style))
    listed = ", ".join([quote_literal(own or stored) for own, stored in pairs])
    return f"CALL txstore_prepare_keys(ARRAY[{listed}], {skips_loaded})"


def _with_writers_times(script: str) -> str:
    """Encloses statements that fill PostgreSQL's own indexes, so that these compute like `prepare_keys_sql` says."""
    return f"CALL txstore_use_writers_times(true); {script}; CALL txstore_use_writers_times(false)"


@contextmanager
def refusing_path_errors(index_defs: Iterable[TableDef]) -> Iterator[None]:
    """Encloses the computing of keys for rows that PostgreSQL's own indexes have taken. Their routines now run as the
    table's owner, and so must not get the writer's search path.
    """
    try:
        yield
    except BadRequest as error:
        if not error.info.sqlstate.startswith("42") or not any(index.calls_routine for index in index_defs):
            raise
        message = f"an index whose function fails without the writer's search path or role ({error})"
        raise NotSupported(f"{message}: give it a SET clause for the search path") from None


@contextmanager
def refusing_virtual_errors(tables: list[TableDef]) -> Iterator[None]:
    """Encloses the reading of new rows, and turns an error in a virtual column into NotSupported. PostgreSQL computes
    such a column only when it is read, so it accepts rows that nobody can read.
    """
    try:
        yield
    except BadRequest as error:
        if not any(column.is_generated for table in tables for column in table.columns):
            raise
        raise NotSupported(f"a row whose virtual column cannot be computed ({error}): correct the row") from None


def _printed(type: str, values: list[Value]) -> list[str]:
    """Returns the values of one column in the text format of COPY."""
    to_text: Callable[[Value], str] = types.printer(type)
    if _needs_no_escapes(type):
        return ["\\N" if value is None else to_text(value) for value in values]
    printed = [value if value is None else to_text(value) for value in values]
    return [
        "\\N"
        if text is None
        else text.replace("\\", "\\\\").replace("\n", "\\n").replace("\r", "\\r").replace("\t", "\\t")
        for text in printed
    ]


def select_all_sql(table: TableDef, index_defs: Sequence[TableDef], clauses: str = "") -> str:
    """Returns the query for all rows of the table, each with its ctid and its keys in these indexes. `clauses` follow
    its FROM. If the keys need the table's owner, a second statement ends that role.
    """
    return then_own_role(f"{_select_from(table, tuple(index_defs))} {clauses}", index_defs)


def select_loaded_sql(table: TableDef, index_defs: Sequence[TableDef]) -> str:
    """Works like `select_all_sql` for stored rows. Their keys in an index that calls a routine are NULL, because these
    are never computed again.
    """
    computed = [index for index in index_defs if not index.calls_routine]
    return then_own_role(_select_from(table, tuple(index_defs), calls_routines=False), computed)


@lru_cache(maxsize=MAX_CACHED_TABLES)
def _select_from(table: TableDef, index_defs: tuple[TableDef, ...], calls_routines: bool = True) -> str:
    items = selected_items(table, ())
    for index in index_defs:
        keys = [_with_unchecked_constants(item, indexes.detail_of(index).checked_types) for item in _key_items(index)]
        if index.calls_routine:
            keys = [_as_writer(key) if calls_routines else "NULL" for key in keys]
        items += keys
    if any(_may_run_code(index) for index in index_defs if calls_routines or not index.calls_routine):
        items = _computed_as_owner(table, items)
    return f"SELECT {', '.join(items)} FROM {table.sql_name}"


def _with_unchecked_constants(item: str, checked_types: tuple[str, ...]) -> str:
    """Returns an item whose constants of these types are read without the CHECKs of their domains. These would run with
    our rights, and may refuse them by now.
    """
    for token in reversed(tokenize(item) if checked_types else []):
        for type in checked_types if token.text[0] == "'" else ():
            if cast := re.match(rf'::{re.escape(type)}(?![\w$".\[])', item[token.end :]):
                call = f"txstore_constant({item[token.start : token.end]}, NULL::{type})"
                item = item[: token.start] + call + item[token.end + cast.end() :]
    return item


def _as_writer(item: str) -> str:
    """Returns an item that is computed as `prepare_keys_sql` says. A last cast to text keeps the stored styles."""
    value = item.removesuffix("::text")
    return f"txstore_end_key(CASE WHEN txstore_begin_key(xmin) THEN {value} END){item[len(value) :]}"


def then_own_role(statement: str, index_defs: Sequence[TableDef]) -> str:
    """Completes a statement that computes the keys of these indexes, so that it ends with our own role."""
    return f"{statement}; {OWN_ROLE_SQL}" if any(map(_may_run_code, index_defs)) else statement


def _may_run_code(index: TableDef) -> bool:
    """Returns whether computing the index's keys may run a user's code. A cast to a domain does, because it runs the
    domain's CHECK. PostgreSQL prints such a cast with parentheses, unlike a constant of an enum.
    """
    detail = indexes.detail_of(index)
    has_cast = any(")::" in sql for sql in (detail.condition, *[key.expression for key in detail.keys]))
    # Names that end with a dot are schemas. Any other dependency besides the table may be a domain.
    return index.calls_routine or (has_cast and not all(name.endswith(".") for name in index.depends_on[1:]))


def _computed_as_owner(table: TableDef, items: list[str]) -> list[str]:
    """Returns a select list whose items are computed as the table's owner. PostgreSQL computes a list in its order, so
    the first item switches the role. OWN_ROLE_SQL must follow the statement.
    """
    first = f"CASE WHEN {act_as_owner_sql(table.sql_name)} THEN {items[0]} END"
    return [first, *items[1:]]


def selected_items(table: TableDef, index_defs: Sequence[TableDef]) -> list[str]:
    """Returns the select list that `parse_rows` expects: the ctid, the visible columns, and then for each index its
    condition, if it has one, and its keys that are expressions.
    """
    columns = [quote(table.columns[position].name) for position in table.visible]
    return ["ctid", *columns, *[item for index in index_defs for item in _key_items(index)]]


def _key_items(index: TableDef) -> list[str]:
    detail = indexes.detail_of(index)
    computed = [key.expression for key in detail.keys if key.column < 0]
    if not detail.condition:
        return computed
    items = [f"({detail.condition}) IS TRUE"]
    for expression in computed:
        value = expression.removesuffix("::text")
        items.append(f"CASE WHEN {detail.condition} THEN {value} END{expression[len(value) :]}")
    return items


def parse_rows(
    result: Result, table: TableDef, index_defs: Sequence[TableDef], skipped: set[bytes | None]
) -> list[FetchedRow]:
    """Converts the result of a `select_all_sql`, except for the rows whose ctids are `skipped`. Hidden columns are
    NULL.
    """
    get = result.get_value
    row_numbers = [at for at in range(result.ntuples) if get(at, 0) not in skipped]
    positions = iter(range(1, result.nfields))

    def next_column(type: str) -> list[Value]:
        """Parses the next column of the result, for all rows."""
        position = next(positions)
        parse = types.parser(type)
        return [None if (cell := get(at, position)) is None else parse(cell.decode()) for at in row_numbers]

    columns = [[None] * len(row_numbers) if column.is_hidden else next_column(column.type) for column in table.columns]
    keys = []
    for index in map(indexes.detail_of, index_defs):
        holds = next_column("BOOLEAN") if index.condition else [True] * len(row_numbers)
        values = [columns[key.column] if key.column >= 0 else next_column(key.type) for key in index.keys]
        keys.append(
            [key_values if is_indexed else None for is_indexed, *key_values in zip(holds, *values, strict=True)]
        )
    return [
        FetchedRow(list(row), [index_keys[at] for index_keys in keys], get(row_numbers[at], 0) or b"")
        for at, row in enumerate(zip(*columns, strict=True))
    ]


def ctids_in(result: Result) -> set[bytes | None]:
    """Returns the ctids in the result of a `select_all_sql`."""
    return {result.get_value(at, 0) for at in range(result.ntuples)}


def restore_hidden_keys(
    table: TableDef, fetched: list[FetchedRow], stored: Sequence[Row], ignored: Sequence[int] = ()
) -> None:
    """Gives the `fetched` rows the hidden keys of the `stored` rows with the same values, because PostgreSQL does not
    have these keys. Rows with the same values are interchangeable. The columns at the `ignored` positions may differ.
    """
    (position,) = table.primary_key
    visible = [at for at in table.loaded_columns if at not in ignored]
    keys: dict[str, list[Value]] = {}
    for row in stored:
        keys.setdefault(_content(row, visible), []).append(row[position])
    for fetched_row in fetched:
        fetched_row.row[position] = keys[_content(fetched_row.row, visible)].pop()


def _content(row: Row, visible: list[int]) -> str:
    """Returns a text by which rows with the same values in these columns are matched. True and 1 count as the same."""
    return repr([int(row[at]) if row[at] is True or row[at] is False else row[at] for at in visible])


def is_same(copy: TableDef, fetched: list[FetchedRow], stored: Sequence[Row]) -> bool:
    """Returns whether a schema change has left all values as they were: the rows `fetched` from the table's `copy` are
    the `stored` ones of its origin, with one value in each new column.
    """
    if copy.origin is None or copy.origin.columns is None:
        return False
    # `origin.columns` has the old position of each column, or -1 for a new one.
    positions = list(zip(copy.origin.columns, copy.columns, strict=True))
    visible = copy.visible
    expected = [[column.missing_value if at < 0 else row[at] for at, column in positions] for row in stored]
    in_order = [[row[at] for at in visible] for row in expected], [[new.row[at] for at in visible] for new in fetched]
    if msgspec.msgpack.encode(in_order[0]) == msgspec.msgpack.encode(in_order[1]):  # unlike ==, this tells 0 from -0
        return True
    # PostgreSQL may have returned the rows in another order.
    return sorted(_content(row, visible) for row in expected) == sorted(_content(new.row, visible) for new in fetched)


def updated_rows(
    connection: PostgresConnection, table: TableDef, removed: list[FetchedRow], added: list[FetchedRow]
) -> list[tuple[Row, Row]]:
    """Returns the old and the new version of each updated row. PostgreSQL knows where its new version is."""
    if not removed or not added:
        return []
    positions = b" ".join([fetched.position for fetched in removed]).decode()
    (result,) = connection.fetch([Command("CALL txstore_newest($1, $2)", (table.sql_name, positions))])
    ((newest,),) = texts(result)
    by_ctid = {fetched.position: fetched.row for fetched in added}
    successors = zip(removed, newest.encode().split(), strict=True)
    return [(old.row, by_ctid[position]) for old, position in successors if position in by_ctid]


def keep_hidden_keys(table: TableDef, updates: list[tuple[Row, Row]]) -> None:
    """Gives the new version of each updated row the hidden key of its old one."""
    (key,) = table.primary_key
    for old, new in updates:
        new[key] = old[key]


def assign_hidden_keys(table: TableDef, fetched: list[FetchedRow], prefix: bytes) -> None:
    """Gives rows new hidden keys, which begin with `prefix`."""
    for number, fetched_row in enumerate(fetched):
        fetched_row.row[table.primary_key[0]] = hidden_key(prefix, number)


def hidden_key(prefix: bytes, number: int) -> bytes:
    return prefix + number.to_bytes(3, "big")


# -- rows that PostgreSQL cannot take even without its rules

DATA_CORRUPTED = "XX001"
MAX_SHOWN_COLUMNS = 4  # of a row without a key


def report_damage(database: EmbeddedDatabase, table: TableDef, rows: Sequence[Row]) -> None:
    """Rolls back after a failed load, and searches the rows by bisection for one that PostgreSQL refuses even without
    its rules. Raises BadRequest with advice if there is one.
    """
    database.roll_back()
    while len(rows) > 1:
        half = len(rows) // 2
        rows = rows[:half] if _error_of(database, table, rows[:half]) else rows[half:]
    if rows and (error := _error_of(database, table, rows)):
        message = f"the table {table.sql_name} has a damaged row where {_condition(table, rows[0])} ({error})"
        message += f"; the statement had no effect. {_remedy(table, error)}"
        raise BadRequest(message, sqlstate=DATA_CORRUPTED, detail={"table": table.name})


def _error_of(database: EmbeddedDatabase, table: TableDef, rows: Sequence[Row]) -> StoreError | None:
    """Tries to load the rows with the rules suspended, and returns the error if a row is to blame, or else None."""
    script, data = copy_in(table, rows)
    try:
        database.connection.run(f"BEGIN; {suspend_rules_sql([table])}; {script}", [data])
    except BadRequest as error:
        return error
    except TooLarge as error:
        return error if error.info.message.startswith("row is too big") else None
    finally:
        database.roll_back({table.sql_name: len(rows)})
    return None


def _condition(table: TableDef, row: Row) -> str:
    """Returns a WHERE condition by which the user can find the row."""
    positions = [at for at in table.visible if row[at] is not None][:MAX_SHOWN_COLUMNS]
    return " AND ".join(
        f"{quote(table.columns[at].name)} = {quote_literal(types.printer(table.columns[at].type)(row[at]))}"
        for at in (positions if table.has_hidden_key else list(table.primary_key))
    )


def _remedy(table: TableDef, error: StoreError) -> str:
    names = [column.name for column in table.columns if not column.is_hidden and may_be_unreadable(column.type)]
    if isinstance(error, TooLarge) or not names:
        return "Save it with SELECT * and DELETE it, after dropping the table's secondary indexes and foreign keys"
    changes = ", ".join([f"ALTER {quote(name)} TYPE text" for name in names])
    return f"Run `ALTER TABLE {table.sql_name} {changes}`, correct the values, and change the type back"
