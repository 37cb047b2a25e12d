"""Compares random functions and triggers. Their statements depend on each other's rows, and some have handlers.

No outcome may depend on the order of rows. So a table with row triggers is written by key, and no row draws a value.
An ordinary role runs a round in an SQL session, where a temporary table may hide a lasting one.
"""

from __future__ import annotations

import random
import re
from collections import Counter

from psycopg.conninfo import make_conninfo

from tests.nodes.sql import reloading
from tests.nodes.sql.differential import DatabasePair, PostgresClient, difference
from tests.nodes.sql.fuzz.rounds import MismatchError

STATEMENTS = 60
KEYS = 14
TABLES = {
    "a": "id INT PRIMARY KEY, u INT UNIQUE, v INT",
    "b": "id INT PRIMARY KEY, u INT REFERENCES a ON DELETE {action}, v INT",
    "c": "id INT, u INT, v INT",
}
# T is any table, K one with a key, and X a value.
READS = (
    "SELECT max(v) FROM T WHERE id = X",
    "SELECT count(*) FROM T WHERE u = X",
    "SELECT max(id) FROM T",
    "SELECT sum(v) FROM T WHERE id > X AND u <> X",
    "SELECT v FROM K ORDER BY id DESC LIMIT 1",
    "SELECT id FROM K WHERE u = X ORDER BY id LIMIT 1",
    "SELECT id FROM K WHERE u = X AND v = X ORDER BY id LIMIT 1",
    "SELECT id FROM K WHERE v > X ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
    "SELECT sum(q.v) FROM T AS p JOIN T AS q ON q.id = p.u WHERE p.id = X",
    "SELECT count(*) FROM T AS p WHERE v = X AND NOT EXISTS (SELECT FROM T WHERE u = p.id)",
    "SELECT count(*) FROM K WHERE id = X AND random() < 2 AND gen_random_uuid() <> gen_random_uuid()",
    "SELECT max(id) FROM (SELECT id, noted(X) FROM K WHERE id < 4) AS s WHERE id <> X",
)
WRITES = (
    "INSERT INTO T VALUES (X, X, X)",
    "INSERT INTO K VALUES (X, X, X) ON CONFLICT DO NOTHING",
    "INSERT INTO K AS p VALUES (X, NULL, X) ON CONFLICT (id) DO UPDATE SET v = p.v + 1",
    "UPDATE T SET v = X WHERE id = X",
    "UPDATE T SET u = X WHERE id = X",
    "UPDATE b SET v = v + 1 WHERE u = X",
    "DELETE FROM T WHERE id = X",
)
TRIGGERS = (
    "TRIGGER t{0} BEFORE {1} ON a FOR EACH ROW",
    "TRIGGER t{0} AFTER {1} ON a FOR EACH ROW",
    "TRIGGER t{0} AFTER {1} ON c",
    "CONSTRAINT TRIGGER t{0} AFTER {1} ON a INITIALLY DEFERRED FOR EACH ROW",
)


class CodeRound:
    NAME = "code"

    def __init__(self, databases: DatabasePair, seed: int) -> None:
        self.counts = Counter[str]()
        self.script = list[str]()
        self._databases = databases
        self._seed = seed
        self._rng = random.Random(seed)
        self._sessions: list[PostgresClient] = []

    def run(self) -> None:
        """Raises MismatchError."""
        self._databases.clear()
        server = self._databases.ours.sql_server()
        addresses = self._databases.theirs.address, make_conninfo(**server.options())
        self._sessions = [PostgresClient(address) for address in addresses]
        with self._sessions[0].connection, self._sessions[1].connection:
            for session in self._sessions:
                session.query("CREATE ROLE coder")  # an earlier round may have
            for sql in [*self._schema(), *self._session_set_up()]:
                assert not self._compare(sql), sql
            self._run_statements()
            self._compare("DISCARD ALL")
        if faults := reloading.find_faults(server, self._databases.theirs.address):
            raise MismatchError(f"{faults}\nmake sql-random SEED={self._seed}")

    def _session_set_up(self) -> list[str]:
        script = ["GRANT USAGE, CREATE ON SCHEMA public TO coder", "GRANT ALL ON a, b, c TO coder"]
        script += ["CREATE TABLE own ()", "ALTER TABLE own OWNER TO coder", "SET ROLE coder"]
        return script + ["CREATE TEMP TABLE c AS TABLE c"] * self._rng.randrange(2)

    def _run_statements(self) -> None:
        for number in range(STATEMENTS):
            call = self._fill(f"SELECT f{self._rng.randrange(6)}(X)", 0)
            ddl = "COMMENT ON TABLE own IS NULL;" * (number % 2)  # the rows of such a block are written in another way
            block = f"DO $$ DECLARE n INT := 1; BEGIN {self._body(4)} {ddl} INSERT INTO c VALUES (0, 0, n); END $$"
            error = self._compare(self._rng.choice([call, call, block, self._fill(self._rng.choice(WRITES), 0)]))
            self.counts[f"code {error or 'without error'}"] += 1
            self._compare(" UNION ALL ".join([f"SELECT '{name}', * FROM {name}" for name in TABLES]))

    def _compare(self, sql: str) -> str:
        self.script.append(sql)
        theirs, ours = (session.query(sql) for session in self._sessions)
        # The store checks a foreign key after the triggers, so it may report the error of one of these.
        if (found := difference(theirs, ours, is_ordered=False)) and not (
            theirs.error == "23503" and ours.error == "23505"
        ):
            raise MismatchError(f"{sql}{found}\nmake sql-random SEED={self._seed}")
        return theirs.error

    def _schema(self) -> list[str]:
        rng = self._rng
        script = []
        for name, columns in TABLES.items():
            script.append(
                f"CREATE TABLE {name} ({columns.format(action=rng.choice(['CASCADE', 'SET NULL', 'NO ACTION']))})"
            )
            script.append(f"INSERT INTO {name} SELECT n, 9 - n, n % 4 FROM generate_series(1, 8) AS n")
            script += [f"CREATE INDEX ON {name} ({rng.choice(['u', 'v', 'u, id'])})"]
        noted = "INSERT INTO c VALUES (n, n, NULL); DELETE FROM c WHERE id = n + 1; SELECT n"
        script.append(f"CREATE FUNCTION noted(n INT) RETURNS INT LANGUAGE sql AS $$ {noted} $$")
        for at in range(6):
            rights = rng.choice(["SECURITY INVOKER", "SECURITY DEFINER"])
            body = f"BEGIN {self._body(4)} RETURN n; END"
            script.append(f"CREATE FUNCTION f{at}(n INT) RETURNS INT {rights} LANGUAGE plpgsql AS $$ {body} $$")
        for at, trigger in enumerate(TRIGGERS):
            body = f"DECLARE n INT := coalesce(NEW.v, OLD.v); BEGIN {self._body(2)} RETURN coalesce(NEW, OLD); END"
            head = trigger.format(at, rng.choice(["INSERT", "UPDATE", "DELETE", "INSERT OR UPDATE OF v"]))
            script.append(f"CREATE FUNCTION t{at}() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$")
            script.append(f"CREATE {head} WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION t{at}()")
        return script

    def _body(self, length: int) -> str:
        rng = self._rng
        parts = []
        for kind in rng.choices(["read", "write", "if", "loop", "lock", "handler"], [8, 6, 2, 2, 1, 4], k=length):
            if kind == "read":
                parts.append(f"n := coalesce(({self._fill(rng.choice(READS), 0.7)}), n + 1);")
            elif kind == "write":
                parts.append(f"{self._fill(rng.choice(WRITES), 0.7)};")
            elif kind == "if":
                parts.append(f"IF n % 2 = 0 THEN {self._body(1)} ELSE {self._body(1)} END IF;")
            elif kind == "lock":
                parts.append(self._fill("LOCK T IN EXCLUSIVE MODE;", 0))
            elif kind == "loop":
                parts.append(f"FOR i IN 1..2 LOOP {self._body(2)} END LOOP;")
            else:
                parts.append(f"BEGIN {self._body(2)} EXCEPTION WHEN OTHERS THEN n := n + SQLSTATE::int % 7; END;")
        return " ".join(parts)

    def _fill(self, template: str, variable_share: float) -> str:
        def choose(mark: re.Match[str]) -> str:
            if mark[0] != "X":
                return self._rng.choice("abc" if mark[0] == "T" else "ab")
            is_variable = self._rng.random() < variable_share
            return (
                f"(coalesce(n, 0) + {self._rng.randrange(2)}) % {KEYS}"
                if is_variable
                else str(self._rng.randrange(KEYS))
            )

        return re.sub(r"\b[TKX]\b", choose, template)
