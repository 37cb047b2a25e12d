"""Makes a random database with random settings, and an application that writes, migrates and queries it.

The tables, writes and queries are those of tests/nodes/sql/fuzz/. This adds what a move must carry besides them.
Each statement runs first on a *twin*, a plain PostgreSQL database that is never moved. If it succeeds there, it must
give the same result on the side that has the application.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from tests.nodes.sql.differential import REFUSED, PostgresClient, QueryOutcome, difference
from tests.nodes.sql.fuzz.all_types import SAMPLES, USER_TYPES, Type
from tests.nodes.sql.fuzz.queries import QueryGenerator
from tests.nodes.sql.fuzz.rounds import DOCUMENTED, MAX_ROWS, by_value, shortened
from tests.nodes.sql.fuzz.schemas import SchemaGenerator, Table, read_tables
from tests.nodes.sql.fuzz.values import TEXT, TYPES
from tests.nodes.sql.fuzz.writes import WriteGenerator

LOCALES = (
    "LOCALE 'C'",
    "LOCALE_PROVIDER builtin BUILTIN_LOCALE 'C.UTF-8'",
    "LOCALE_PROVIDER icu ICU_LOCALE 'de-DE'",
    "LOCALE_PROVIDER icu ICU_LOCALE 'sv-u-kf-upper'",
    "LOCALE 'de_DE.utf8'",
    "LOCALE 'en_US.utf8'",
)
COLLATIONS = ('"C"', '"und-x-icu"', '"sv-x-icu"', "pg_c_utf8")
_LANGUAGES = ("'C'", "'de_DE.utf8'", "'en_US.utf8'")
# A move refuses the values that the store cannot match, such as euros for the type money (test_settings.py).
SETTINGS = {
    "DateStyle": ("'ISO, DMY'", "'German, DMY'", "'SQL, MDY'"),
    "IntervalStyle": ("iso_8601", "sql_standard", "postgres_verbose"),
    "TimeZone": ("'Europe/Berlin'", "'America/St_Johns'", "'Asia/Tokyo'"),
    "default_text_search_config": ("'pg_catalog.german'", "'pg_catalog.simple'"),
    "default_transaction_isolation": ("serializable", "'repeatable read'"),
    "lc_monetary": ("'C'", "'en_US.utf8'"),
    "lc_numeric": _LANGUAGES,
    "lc_time": _LANGUAGES,
    "search_path": ('public, "Odd one"', '"$user", public, "Odd one"'),
}
SETTING_LEVELS = ("SYSTEM", "DATABASE {database}", "ROLE {role}", "ROLE {role} IN DATABASE {database}")
PRIVILEGES = ("SELECT", "SELECT, INSERT", "UPDATE, DELETE", "ALL")
SAMPLE_COLUMNS = 6

# The settings and the locale decide what these statements store or return.
_JOURNAL = """CREATE TABLE "Odd one".journal (id {key} PRIMARY KEY, ticket bigint DEFAULT nextval('tickets'), day date,
    at timestamptz, span interval, price money, label text, words tsvector)"""
_ADD_ENTRY = """INSERT INTO "Odd one".journal (day, at, span, price, label, words)
    VALUES ('0{0}/0{1}/2024', '2024-0{1}-01 12:00', '-{0} 2:00', {0}{1}.25, '{2}'
        || to_char(date '2024-0{0}-01', ' TMMonth ') || to_char({1}000.5, '9G999D9 L'), to_tsvector('Häuser running'))
    RETURNING *"""
_LABELS = ("a", "B", "ä", "Z", "å", "_b", "É")
PROBES = (
    f"SELECT {', '.join(f"current_setting('{name}')" for name in SETTINGS)}",
    'SELECT *, upper(label), lower(label), price::numeric, price::text FROM "Odd one".journal ORDER BY label, id',
    f"SELECT label FROM unnest('{{{','.join(_LABELS)}}}'::text[]) AS label ORDER BY 1",
)
_MATERIALIZED_VIEWS = "SELECT matviewname FROM pg_matviews ORDER BY 1"


def random_settings(rng: random.Random) -> list[str]:
    """Returns statements with the placeholders of SETTING_LEVELS. A setting may have a value on several levels."""
    return [
        f"ALTER {level} SET {name} = {rng.choice(values)}"
        for name, values in SETTINGS.items()
        for level in rng.sample(SETTING_LEVELS, rng.choice((0, 1, 1, 2)))
    ]


class _Refused(Exception):
    """Ends a transaction that the twin cannot commit, or whose statement the store is documented to refuse."""


class Application:
    """Runs random statements on the `twin` and on the present `side`. It grants privileges to the role `reader`.

    `script` has what it has sent to the sides, and `counts` tallies the committed statements by kind.
    """

    def __init__(self, rng: random.Random, twin: PostgresClient, side: PostgresClient, reader: str) -> None:
        self.side = side
        self.script: list[str] = []
        self.counts = Counter[str]()
        self._rng = rng
        self._twin = twin
        self._reader = reader
        self._schemas = SchemaGenerator(rng)
        self._sample_types = [Type(name, rng.random() < 0.2) for name in rng.sample(list(SAMPLES), SAMPLE_COLUMNS)]
        self._pending = Counter[str]()

    def install(self) -> None:
        """Creates at least one object of each kind, and fills the tables."""
        rng = self._rng
        key = rng.choice(("serial", "bigint GENERATED ALWAYS AS IDENTITY (START 7)"))
        samples = ", ".join(f"s{at} {type}" for at, type in enumerate(self._sample_types))
        for sql in (
            *TYPES,
            *USER_TYPES,
            'CREATE SCHEMA "Odd one"',
            f'GRANT USAGE ON SCHEMA "Odd one" TO {self._reader}',  # a move copies only the roles that are in use
            f"CREATE SEQUENCE tickets MINVALUE -99999 MAXVALUE 99999 START 1 INCREMENT {rng.choice((1, 5, -2))}",
            _JOURNAL.format(key=key),
            f'CREATE TABLE "Odd one".samples (n int{rng.choice(("", " PRIMARY KEY"))}, {samples})',
        ):
            assert self._run(sql), sql
        for _ in range(rng.randint(2, 3)):
            self._define(lambda: self._schemas.table()[0])
        for make in (self._change, self._collation, self._index, self._index, self._foreign_key, self._foreign_key):
            self._define(make)
        for table in self._base_tables() * 2:
            self._run(self._writer(table).fill(rng.choice((4, 15))))
        for make in (self._sequence, self._view, self._materialized_view, self._grant, self._grant):
            self._define(make)
        for _ in range(3):
            self._add_entry()
            self._write_sample()

    def write(self, transactions: int) -> None:
        for _ in range(transactions):
            self._transaction([self._random_write() for _ in range(self._rng.randint(1, 3))])
            self._add_entry()

    def migrate(self, transactions: int) -> None:
        """Commits this many transactions, each of which has schema changes between its writes."""
        rng = self._rng
        goal = self.counts["migration"] + transactions
        while self.counts["migration"] < goal:
            steps = [self._write_table, self._random_change, self._random_write(), self._write_table]
            steps += rng.choices((self._random_change, self._write_table, self._undone_change), (3, 3, 1), k=3)
            self.counts["migration"] += self._transaction(steps)

    def query(self, count: int) -> None:
        for sql in PROBES:
            assert self._run(sql, is_ordered=True), sql
        for _ in range(count):
            query = self._generator().statement()
            if self._twin.query(query.sql).row_count <= MAX_ROWS:
                self.counts["query"] += self._run(query.sql, query.is_ordered)

    def refresh(self) -> None:
        for (view,) in self._twin.query(_MATERIALIZED_VIEWS).rows:
            if self._rng.random() < 0.5:
                self._run(f"REFRESH MATERIALIZED VIEW {view}")

    # -- running

    def _run(self, sql: str, is_ordered: bool = False) -> bool:
        """Returns False if the twin refuses the statement. The side then never sees it."""
        is_in_transaction = self._twin.connection.info.transaction_status.name != "IDLE"
        if is_in_transaction:
            self._twin.query("SAVEPOINT attempt")
        expected = self._twin.query(sql)
        if expected.error:
            if is_in_transaction:
                self._twin.query("ROLLBACK TO attempt")
            return False
        self.script.append(sql)
        outcome = self.side.query(sql)
        if is_in_transaction and outcome.error == REFUSED and DOCUMENTED.search(outcome.message):
            raise _Refused
        diff = difference(comparable(expected), comparable(outcome), is_ordered)
        assert not diff, shortened(f"{sql}{diff}")
        return True

    def _transaction(self, steps: list[Callable[[], None]]) -> bool:
        """Returns whether it has committed."""
        self._pending.clear()
        self._run("BEGIN")
        with suppress(_Refused):
            for step in steps:
                step()
            self._check_constraints()
            self._run("COMMIT")
            self.counts += self._pending
            return True
        self.script.append("ROLLBACK")
        for client in (self._twin, self.side):
            client.connection.execute("ROLLBACK")
        return False

    def _check_constraints(self) -> None:
        if not self._run("SET CONSTRAINTS ALL IMMEDIATE"):
            raise _Refused

    def _define(self, make: Callable[[], str]) -> None:
        """Runs the first statement of this kind that PostgreSQL accepts."""
        while not self._run(make()):
            pass

    # -- steps of transactions

    def _random_write(self) -> Callable[[], None]:
        return self._rng.choices((self._write_table, self._write_sample), (3, 1))[0]

    def _write_table(self) -> None:
        for _ in range(5):
            if self._run(self._writer(self._table()).statement()):
                self._pending["write"] += 1
                return

    def _write_sample(self) -> None:
        rng = self._rng
        values = [type.value(rng, long_share=0.3) for type in self._sample_types]
        at = rng.randrange(SAMPLE_COLUMNS)
        self._run(f'INSERT INTO "Odd one".samples VALUES ({rng.randrange(9)}, {", ".join(values)})')
        self._run(f'UPDATE "Odd one".samples SET s{at} = {values[at]} WHERE n % 3 = {rng.randrange(3)}')
        self._run(f'DELETE FROM "Odd one".samples WHERE n = {rng.randrange(20)}')

    def _add_entry(self) -> None:
        """This never fails, because the twin alone would then have drawn from its sequences."""
        rng = self._rng
        sql = _ADD_ENTRY.format(rng.randint(1, 9), rng.randint(1, 9), rng.choice(_LABELS))
        assert self._run(sql), sql

    def _random_change(self) -> None:
        """Deferred checks come first, because PostgreSQL refuses more changes than the store while they are pending."""
        self._check_constraints()
        rare = (self._collation, self._sequence, self._view, self._materialized_view, self._grant, self._create_or_drop)
        self._define(lambda: self._rng.choice((*rare, *[self._change] * 10))())
        self._pending["schema change"] += 1

    def _undone_change(self) -> None:
        self._run("SAVEPOINT undone")
        self._random_change()
        self._write_table()
        self._run("ROLLBACK TO undone")

    # -- statements

    def _generator(self) -> QueryGenerator:
        return QueryGenerator(self._rng, read_tables(self._twin), has_parameters=False)

    def _base_tables(self) -> list[Table]:
        return [table for table in read_tables(self._twin).values() if not table.is_view]

    def _table(self) -> Table:
        return self._rng.choice(self._base_tables())

    def _writer(self, table: Table) -> WriteGenerator:
        names = [each.name for each in self._base_tables()]
        contents = {name: sorted(self._twin.query(f"TABLE {name}").rows, key=repr) for name in names}
        return WriteGenerator(self._generator(), table, contents)

    def _change(self) -> str:
        return self._schemas.change(self._table(), self._table())

    def _index(self) -> str:
        return self._schemas.index(self._table())

    def _foreign_key(self) -> str:
        return self._schemas.foreign_key(self._table(), self._table())

    def _create_or_drop(self) -> str:
        if len(self._base_tables()) > 2 and self._rng.random() < 0.5:
            return f"DROP TABLE {self._table().name} CASCADE"
        return self._schemas.table()[0]

    def _new_name(self, letter: str) -> str:
        """The generator of schemas counts its names from 1."""
        return f"{letter}{1000 + len(self.script)}"

    def _collation(self) -> str:
        definition = f"{self._rng.choice(TEXT.types)} COLLATE {self._rng.choice(COLLATIONS)} DEFAULT 'ä'"
        return f"ALTER TABLE {self._table().name} ADD {self._new_name('c')} {definition}"

    def _sequence(self) -> str:
        start = self._rng.randint(1, 99)
        return self._rng.choice(
            (f"CREATE SEQUENCE {self._new_name('q')} START {start}", f"ALTER SEQUENCE tickets INCREMENT {start}")
        )

    def _view(self) -> str:
        query = self._generator().query(1)
        return self._schemas.view(query.sql, len(query.kinds))

    def _materialized_view(self) -> str:
        return self._view().replace("CREATE VIEW", "CREATE MATERIALIZED VIEW", 1)

    def _grant(self) -> str:
        rng = self._rng
        table = self._table()
        privileges = rng.choice((*PRIVILEGES, f"SELECT ({rng.choice(table.columns).name})"))
        verb, preposition = rng.choices((("GRANT", "TO"), ("REVOKE", "FROM")), (3, 1))[0]
        return f"{verb} {privileges} ON {table.name} {preposition} {rng.choice((self._reader, 'PUBLIC'))}"


def comparable(outcome: QueryOutcome) -> QueryOutcome:
    """A group or a tie may show any of several equal values, such as 1.0 and 1.00."""
    return outcome._replace(rows=by_value(list(outcome.rows)))
