"""Handles rows that no statement of PostgreSQL has written: those of an undo, of a move, and of code's checkpoints.

No trigger and no action of a foreign key can fire for them. PostgreSQL only holds them, with their table's rules
suspended (loader.py), to compute index keys and to answer questions about constraints.

*Invariant*: whatever may run the code of a user runs as the table's owner.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.execution.restoring import is_computed, with_plain_keys
from nodes.postgres.loader import FetchedRow
from nodes.sql.gather import changes, indexes
from nodes.sql.gather.changes import Deltas
from nodes.sql.gather.constraints import CheckReason, ConstraintCheck
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.rows import Row, key_of
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.schema import ColumnDef, ConstraintTiming, TableDef
from nodes.sql.values import types
from nodes.sql.values.engine_literals import literal
from txstore.errors import NotSupported
from txstore.protocol.quoting import quote_literal

Key = tuple[Any, ...]

IDENTITY = "identity"  # the `default_sql` of an identity column

# Finds the rules of a table that one row can break by itself, apart from a valid NOT NULL. Each has its description,
# and the condition that a row breaks it. A value is tested within an array, so that its domains also see a NULL.
_RULES = """
SELECT pg_catalog.format('the constraint %I', conname), CASE contype
    WHEN 'c' THEN pg_catalog.format('(%s) IS FALSE', pg_catalog.pg_get_expr(conbin, conrelid))
    ELSE pg_catalog.format('pg_catalog.num_nulls(%I) = 1', attname) END
FROM pg_constraint LEFT JOIN pg_attribute ON (attrelid, attnum) = (conrelid, conkey[1])
WHERE conrelid = {oid} AND conenforced AND (contype = 'c' OR contype = 'n' AND NOT convalidated)
UNION ALL SELECT pg_catalog.format('the type of the column %I', attname), pg_catalog.format(
    'NOT pg_catalog.pg_input_is_valid(ARRAY[%I]::text, %L)', attname,
    pg_catalog.format_type(coalesce(nullif(typarray, 0), atttypid), NULL))
FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
WHERE attrelid = {oid} AND attnum > 0 AND atttypid >= 16384 AND typtype <> 'e'"""
# Finds each key of an index, and the operator by which two rows conflict in it. A B-tree's strategy 3 is equality.
_COMPARISONS = """
SELECT pg_catalog.pg_get_indexdef(indexrelid, place + 1, false),
    pg_catalog.format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname)
FROM pg_index CROSS JOIN pg_catalog.generate_series(0, indnkeyatts - 1) AS place
JOIN pg_operator ON pg_operator.oid = coalesce(
    (SELECT conexclop[place + 1] FROM pg_constraint WHERE conindid = indexrelid AND contype = 'x'),
    (SELECT amopopr FROM pg_opclass JOIN pg_amop ON amopfamily = opcfamily WHERE pg_opclass.oid = indclass[place]
        AND (amoplefttype, amoprighttype, amopstrategy) = (opcintype, opcintype, 3)))
WHERE indexrelid = {oid}"""


class ScratchTable:
    """The statement's table in the embedded database. Rows can be added to it while it is `opened`."""

    def __init__(self, database: EmbeddedDatabase, gathered: GatherStatement) -> None:
        self._database = database
        self._gathered = gathered
        self._stored = gathered.plan.tables[0]
        self.table = database.entries.by_id[self._stored.table.id]
        self._ctids: set[bytes | None] = set()
        needed = [entry for index in self._stored.indexes for entry in database.entries.dependencies(index)]
        database.load([self.table, *needed])  # an index that is still being built is no part of its table yet
        database.refuse_broken([self.table, *database.entries.parts(self.table)])

    @contextmanager
    def opened(self, coming: Sequence[Row]) -> Iterator[None]:
        """Lets the table take the `coming` rows during the block, and empties it afterwards."""
        database = self._database
        database.load(loader.named_in(database.entries, self.table, coming))
        clock = loader.set_clock_sql(self._gathered.values[-1], "")
        self._ctids = set()
        try:
            guard = loader.guard_code_sql(database, [self.table])
            database.connection.run(f"BEGIN; {clock}; {guard}; {loader.suspend_rules_sql([self.table])}")
            yield
        finally:
            database.vacuum.count_dead_entries(len(self.table.columns))
            database.roll_back({self.table.sql_name: len(coming)})

    def add(self, new_rows: Sequence[Row], index_defs: Sequence[TableDef] = ()) -> dict[Key, FetchedRow]:
        """Adds rows with different keys. Returns them by their keys, with their ctids and their keys in the indexes."""
        table = self.table
        copy, data = loader.copy_in(table, new_rows)
        (result,) = self._database.connection.run(f"{copy}; {loader.select_all_sql(table, index_defs)}", [data])
        loaded = loader.parse_rows(result, table, index_defs, self._ctids)
        self._ctids = loader.ctids_in(result)
        if table.has_hidden_key:
            loader.restore_hidden_keys(table, loaded, new_rows)
        by_key = {key_of(table, fetched.row): fetched for fetched in loaded}
        return {key_of(table, row): by_key[key_of(table, row)]._replace(row=row) for row in new_rows}

    def _ask_as_owner(self, query: str) -> list[list[bytes]]:
        """Runs the last query of the `opened` block, and returns its rows, which must have no NULL.

        The role changes in a statement of its own, because planning the query may already call a user's function.
        """
        name = self.table.sql_name
        script = [
            f"GRANT SELECT ON {name} TO PUBLIC",  # the owner may have revoked that from itself
            f"SELECT {loader.act_as_owner_sql(name)}",
            query,
        ]
        _, result = self._database.connection.run("; ".join(script))
        return [[result.get_value(row, at) or b"" for at in range(result.nfields)] for row in range(result.ntuples)]

    def _ask_catalog(self, query: str, relation: TableDef, coming: Sequence[Row]) -> list[list[str]]:
        """Runs a query about the `oid` of a table or an index, before the block that is `opened` for these rows.

        PostgreSQL prints an expression so that it means the same under the present search path and with the present
        functions. So both must be as in that block, or another role's overload could replace a built-in function.
        """
        database = self._database
        database.load(loader.named_in(database.entries, self.table, coming))
        return database.connection.rows(query.format(oid=f"{quote_literal(relation.sql_name)}::regclass::oid"))

    def with_keys(self, some_rows: list[Row], are_removed: bool = False) -> list[FetchedRow]:
        """Returns the rows in their order, with their keys in all indexes. If they `are_removed`, no routine computes
        any, because `as_changes` does not need these.
        """
        index_defs = self._stored.indexes
        if not some_rows or not any(map(is_computed, index_defs)):
            return with_plain_keys(some_rows, index_defs)
        with self.opened(some_rows):
            if preparing := loader.prepare_keys_sql(index_defs, self._gathered.plan.times, skips_loaded=are_removed):
                self._database.connection.run(preparing)
            return list(self.add(some_rows, index_defs).values())

    def inserted(self, new_rows: list[Row], positions: list[int], index_defs: Sequence[TableDef]) -> list[FetchedRow]:
        """Returns what an INSERT of the values at these positions would store, with the rows' keys in the indexes.

        The rows come in any order, and without hidden keys. Raises NotSupported for a value that an INSERT refuses.
        """
        table = self.table
        connection = self._database.connection
        loader.refuse_new_names(self._database.entries, table, new_rows, [])
        names = {at: table.columns[at].name for at in positions}
        copy, data = loader.copy_in(table, new_rows, names=names, analyses=False)
        with self.opened(new_rows):
            (result,) = connection.run(f"{copy}; {loader.select_all_sql(table, index_defs)}", [data])
            loader.refuse_unreadable(connection, table)
        return loader.parse_rows(result, table, index_defs, set())

    def compute(self, some_rows: list[Row], positions: list[int]) -> None:
        """Gives the rows their defaults or generated values at these positions. Raises what the expressions raise."""
        table = self.table
        connection = self._database.connection
        names = {at: table.columns[at].name for at in table.loaded_columns if at not in positions}
        as_owner = f"GRANT INSERT ON {table.sql_name} TO PUBLIC; SELECT {loader.act_as_owner_sql(table.sql_name)}"
        copy, data = loader.copy_in(table, some_rows, names=names, enter_sql=as_owner)
        with self.opened(some_rows):
            _, result = connection.run(f"{copy}; {loader.select_all_sql(table, ())}", [data])
            # The embedded database does not know which values a sequence has given out.
            ((locked,),) = connection.rows("CALL txstore_used_sequences(NULL)")
            if connection.rows(f"SELECT 1 FROM pg_sequence WHERE seqrelid = ANY({quote_literal(locked)}::oidvector)"):
                raise NotSupported("a default that uses a sequence within an expression")
        computed = loader.parse_rows(result, table, (), set())
        if table.has_hidden_key:
            loader.restore_hidden_keys(table, computed, some_rows, ignored=positions)
        by_key = {key_of(table, fetched.row): fetched.row for fetched in computed}
        for row in some_rows:
            for at in positions:
                row[at] = by_key[key_of(table, row)][at]

    def sequence_of(self, column: ColumnDef) -> TableDef | None:
        """Returns the sequence of an identity column, or of an integer column whose default is a plain `nextval`."""
        entries = self._database.entries
        default_sql = column.default_sql
        if default_sql == IDENTITY:
            arguments = f"{quote_literal(self.table.sql_name)}, {quote_literal(column.name)}"
            query = f"SELECT pg_catalog.pg_get_serial_sequence({arguments})::regclass"
            ((name,),) = self._database.connection.rows(query)
            default_sql = f"nextval({literal(name)}::regclass)"
        for entry in [*entries.dependencies(self.table), *entries.parts(self.table)]:
            if default_sql == f"nextval({literal(entry.sql_name)}::regclass)" and column.type in types.INTEGERS:
                return entry
        return None

    def broken_rules(self, some_rows: list[Row]) -> dict[Key, str]:
        """Returns a rule that each row breaks, such as a CHECK, by the keys of the rows that break any."""
        table = self.table
        required = [(at, table.columns[at].name) for at in table.visible if table.columns[at].not_null]
        broken = {
            key_of(table, row): f"NOT NULL of the column {name}"
            for row in some_rows
            for at, name in required
            if row[at] is None
        }
        loadable = [row for row in some_rows if key_of(table, row) not in broken]
        rules = self._ask_catalog(_RULES, table, loadable) if loadable else []
        if not rules:
            return broken
        cases = " ".join([f"WHEN {condition} THEN {number}" for number, (_, condition) in enumerate(rules)])
        with self.opened(loadable):
            keys = {fetched.position: key for key, fetched in self.add(loadable).items()}
            self._database.connection.run("CALL txstore_resume_constraints()")
            try:
                verdicts = self._ask_as_owner(f"SELECT ctid, CASE {cases} ELSE -1 END FROM {table.sql_name}")
            except NotSupported as error:
                message = f"an undo in {table.sql_name}, where a CHECK calls a function that uses tables or has effects"
                raise NotSupported(f"{message}: drop that CHECK, and add it again after the undo") from error
        return broken | {keys[ctid]: rules[int(number)][0] for ctid, number in verdicts if int(number) >= 0}

    def rivals(self, index: TableDef, old_rows: list[Row], present_rows: list[Row]) -> list[tuple[Key, Key]]:
        """Returns the keys of each old row and each present row that the index does not allow side by side."""
        detail = indexes.detail_of(index)
        comparisons = self._ask_catalog(_COMPARISONS, index, old_rows + present_rows)
        items = ", ".join([f"{expression} AS k{at}" for at, (expression, _) in enumerate(comparisons)])
        conflict = " AND ".join(
            f"(a.k{at} {operator} b.k{at} OR {detail.nulls_are_equal} AND pg_catalog.num_nulls(a.k{at}, b.k{at}) = 2)"
            for at, (_, operator) in enumerate(comparisons)
        )
        indexed = f"SELECT ctid AS place, {items} FROM {self.table.sql_name} WHERE {detail.condition or 'true'}"
        with self.opened(old_rows + present_rows):
            old = {fetched.position: key for key, fetched in self.add(old_rows).items()}
            present = {fetched.position: key for key, fetched in self.add(present_rows).items()}
            old_places = ", ".join([f'"{ctid.decode()}"' for ctid in old])
            pairs = self._ask_as_owner(
                f"WITH indexed AS MATERIALIZED ({indexed}) SELECT a.place, b.place FROM indexed AS a, indexed AS b"
                f" WHERE a.place = ANY('{{{old_places}}}') AND b.place <> ALL('{{{old_places}}}') AND {conflict}"
            )
        return [(old[first], present[second]) for first, second in pairs if old[first] != present[second]]


def is_stale(database: EmbeddedDatabase, gathered: GatherStatement) -> bool:
    """Returns whether the statement's table has changed since it was planned."""
    table = gathered.plan.tables[0].table
    current = database.entries.table(table.name)
    return current is None or (current.id, current.version) != (table.id, table.version)


def unique_values(index: TableDef, entries: dict[int, Row | None]) -> dict[int, Key]:
    """Returns the keys of those entries that no second row may have."""
    detail = indexes.detail_of(index)
    values = {number: tuple(entry[: len(detail.keys)]) for number, entry in entries.items() if entry is not None}
    return {number: value for number, value in values.items() if indexes.is_unique(detail, value)}


def all_checks(context: ReadContext, plan: GatherPlan, deltas: Deltas, spares_orphans: bool) -> list[ConstraintCheck]:
    """Works like `changes.checks` for changes of the plan's first table that no statement of PostgreSQL has made.

    If it `spares_orphans`, a new row needs no parent under a NOT VALID key.
    """
    stored = plan.tables[0]
    spared = {reference.key.id for reference in plan.references if spares_orphans and reference.may_have_orphans}
    checks = [
        check
        for check in changes.checks(context, plan, deltas)
        if check.constraint.id not in spared or check.reason != CheckReason.NEW_CHILDREN
    ]
    # An ordinary statement has PostgreSQL compare these rows while it runs, so `changes.checks` leaves them out.
    for index in stored.indexes:
        check = ConstraintCheck(context, index, stored, stored, b"", database=plan.context.database)
        if check.needs_postgres and check.timing == ConstraintTiming.IMMEDIATE and not index.job_id:
            values = unique_values(index, dict(enumerate(deltas[index.id].added)))
            checks += check.with_keys(list(dict.fromkeys(values.values())))
    return checks
