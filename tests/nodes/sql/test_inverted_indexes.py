"""A search by a GIN index gives the answer of PostgreSQL, which has no such index here, and reads few rows."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from typing import Any

import pytest

from tests.nodes.sql.differential import DatabasePair, StoreClient, as_text, difference
from tests.support.tiers import long
from txstore.protocol.quoting import quote_literal

TABLE = """CREATE TABLE docs (id INT PRIMARY KEY, owner INT, state TEXT, tags TEXT[], amounts NUMERIC[], data JSONB,
    paths JSONB, pairs HSTORE, words TSVECTOR, title VARCHAR(200))"""
EXTENSIONS = [f"CREATE EXTENSION {name}" for name in ("pg_trgm", "btree_gin", "hstore")]
INDEXES = [
    "CREATE INDEX by_tags ON docs USING gin (owner, tags, amounts)",
    "CREATE INDEX by_data ON docs USING gin (data, paths jsonb_path_ops, pairs, (data -> 'a'))",
    "CREATE INDEX by_words ON docs USING gin (words, to_tsvector('english', coalesce(title, '') || ' x'))",
    "CREATE INDEX by_title ON docs USING gin (title gin_trgm_ops)",
    "CREATE INDEX by_upper ON docs USING gin (upper(title) gin_trgm_ops) WHERE state = 'open'",
]
TEXTS = ["a", "A", "ab", "b c", "", "NULL", "null", "1", "1.0", "é", 'q"\\', "{x,y}", "it's", "a:", "x" * 40, "x" * 41]
NUMBERS = ["1", "1.0", "1.00", "10", "0", "-0.0", "0.10", "0.1", "1e2", "100"]
WORDS = ["the", "cats", "cat", "catalog", "Running", "runs", "dog", "Straße", "ΟΔΟΣ", "οδος", "İzmir", "日本語です",
         "qq", "zz", "a", "50%", "x_y", "c:\\dir", "it's", "e-mail@example.org", "ÉCOLE"]  # fmt: skip


class Generator:
    """Draws the texts of values and conditions from few parts, so that many rows match."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng

    def some(self, values: list[Any], most: int = 3) -> list[Any]:
        return self.rng.choices(values, k=self.rng.randint(0, most))

    def tags(self) -> str:
        array = as_text(self.some([*TEXTS, None]))
        return array if array == "{}" else self.rng.choice([array, array, array, f"{{{array},{array}}}"])

    def amounts(self) -> str:
        return as_text(self.some([*NUMBERS, "NaN", None]))

    def document(self, depth: int = 0) -> str:
        kind = self.rng.random() + 0.25 * depth
        if kind < 0.6:
            return (
                "{" + ",".join(f"{json.dumps(key)}:{self.document(depth + 1)}" for key in self.some(TEXTS[:4], 2)) + "}"
            )
        if kind < 0.85:
            return "[" + ",".join(self.document(depth + 1) for _ in range(self.rng.randint(0, 2))) + "]"
        return self.rng.choice([*map(json.dumps, [*TEXTS, None, True]), *NUMBERS, *NUMBERS])

    def pairs(self) -> str:
        return ",".join(f"{key}=>{self.rng.choice(['1', '1.0', 'NULL', 'a'])}" for key in self.some(["a", "ab", "A"]))

    def lexeme(self) -> str:
        return "'" + self.rng.choice([*filter(None, TEXTS), "a|b", "!("]).replace("\\", "\\\\").replace("'", "''") + "'"

    def vector(self) -> str:
        places = ["", ":1", ":2A", ":3B,4", ":2"]
        return " ".join(self.lexeme() + self.rng.choice(places) for _ in range(self.rng.randint(0, 6)))

    def tsquery(self, depth: int = 0) -> str:
        if self.rng.random() < 0.3 * (depth + 1):
            query = self.lexeme() + self.rng.choice(["", "", ":*", ":A", ":*AB"])
        else:
            operator = self.rng.choice(["&", "|", "|", "<->", "<2>"])
            query = f"({self.tsquery(depth + 1)} {operator} {self.tsquery(depth + 1)})"
        return self.rng.choice(["", "", "", "", "!", "!!"]) + query

    def title(self) -> str:
        return self.rng.choice([" ", " ", "", ", "]).join(self.some(WORDS, 4))

    def pattern(self) -> str:
        """Returns a piece of a title, of which some characters have become wildcards."""
        text = self.title()
        start = self.rng.randint(0, len(text) // 2)
        piece = self.rng.choice([str, str, str.upper, str.lower])(text[start : start + self.rng.randint(1, 9)])
        parts = [
            self.rng.choice("%_") if self.rng.random() < 0.1 else "\\" * (char in "%_\\c") + char for char in piece
        ]
        return self.rng.choice(["%", "%", "%", ""]) + "".join(parts) + self.rng.choice(["%", "%", "%", ""])

    def row(self, id: int) -> str:
        makers = (self.tags, self.amounts, self.document, self.document, self.pairs, self.vector, self.title)
        values = ["NULL" if self.rng.random() < 0.1 else quote_literal(make()) for make in makers]
        return f"({id}, {self.rng.randint(1, 9)}, '{self.rng.choice(['open', 'closed'])}', {', '.join(values)})"

    def comparisons(self) -> list[tuple[str, Callable[[], str]]]:
        indexed_text = "to_tsvector('english', coalesce(title, '') || ' x')"
        word = lambda: self.rng.choice(WORDS)  # noqa: E731
        return [
            *[(f"tags {operator} ?", self.tags) for operator in ("@>", "<@", "&&", "=")],
            *[(f"? {operator} amounts", self.amounts) for operator in ("@>", "<@", "&&")],
            ("tags @> ARRAY[lower(?)]", lambda: self.rng.choice(TEXTS)),
            ("owner = ?", lambda: str(self.rng.randint(1, 9))),
            ("owner = ANY(?::int8[])", lambda: as_text(self.some([1, 2, 3, None]))),
            *[(f"{key} @> ?", self.document) for key in ("data", "paths", "data -> 'a'")],
            ("?::jsonb <@ data", self.document),
            ("data ¿ ?", lambda: self.rng.choice(TEXTS)),
            *[(f"{key} ¿{kind} ?", self.tags) for key in ("data", "pairs") for kind in "|&"],
            ("pairs @> ?", self.pairs),
            *[("words @@ ?::tsquery", self.tsquery)] * 4,
            (f"{indexed_text} @@ websearch_to_tsquery(?)", lambda: " ".join(self.some([*WORDS, "or", "-cat", '"']))),
            (f"phraseto_tsquery('english', ?) @@ {indexed_text}", self.title),
            (f"{indexed_text} @@ to_tsquery('simple', ltrim(quote_literal(left(?, 3)), 'E') || ':*')", word),
            ("to_tsvector('simple', coalesce(title, '') || ' x') @@ plainto_tsquery('simple', ?)", word),
            *[(f"title {operator} ?", self.pattern) for operator in ("LIKE", "ILIKE", "LIKE", "ILIKE", "NOT LIKE")],
            ("title LIKE ? ESCAPE 'z'", lambda: f"%{word()}z%%"),
            *[
                (f"state = '{state}' AND upper(title::text) LIKE upper(?)", self.pattern)
                for state in ("open", "closed")
            ],
            *[(f"title {operator} ?", self.title) for operator in ("%", "%>", "%>>", "<%")],
            ("? <% title", word),
        ]

    def condition(self, params: list[str | None], depth: int = 0) -> str:
        """Returns a condition, and adds the values that it does not have as literals to `params`."""
        if self.rng.random() < 0.35 - 0.15 * depth:
            form = self.rng.choice(["({} AND {})", "({} OR {})", "({} OR {})", "({} AND NOT ({}))"])
            return form.format(self.condition(params, depth + 1), self.condition(params, depth + 1))
        sql, make = self.rng.choice(self.comparisons())
        if self.rng.random() < 0.5:
            return sql.replace("¿", "\0").replace("?", quote_literal(make())).replace("\0", "?")
        params.append(None if self.rng.random() < 0.05 else make())
        return sql.replace("?", f"${len(params)}::text::{self._type_of(sql)}").replace("¿", "?")

    def _type_of(self, sql: str) -> str:
        types = {"amounts": "numeric[]", "ARRAY": "text", "tags": "text[]", "ANY": "int[]", "owner": "int",
                 "¿ ": "text", "¿": "text[]", "pairs": "hstore", "data": "jsonb", "paths": "jsonb"}  # fmt: skip
        return next((type for word, type in types.items() if word in sql), "text")


def explained(store: StoreClient, sql: str, params: Any = ()) -> dict[str, Any]:
    ((plans,),) = store.execute(f"EXPLAIN (FORMAT JSON) {sql}", params).rows
    return plans[0]["Plan"]


def uses_tokens(store: StoreClient, sql: str, params: Any = ()) -> bool:
    return any(read["Access Path"] == "by tokens" for read in explained(store, sql, params).get("Reads", ()))


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", [0, *map(long, range(1, 6))])
@pytest.mark.slow
def test_random_searches_and_writes_give_the_answers_of_postgres(
    databases: DatabasePair, seed: int, offset: int
) -> None:
    generator = Generator(random.Random(seed + offset))
    ids = iter(range(1, 10_000))
    searches = 0

    def rows(count: int) -> str:
        return f"VALUES {', '.join(generator.row(next(ids)) for _ in range(count))}"

    def compare(template: str, count: int = 1) -> None:
        nonlocal searches
        for _ in range(count):
            params: list[str | None] = []
            sql = template.replace("?", generator.condition(params))
            theirs, ours = databases.query(sql, params)
            assert not theirs.error, f"{sql} {params}: {theirs}"
            assert not difference(theirs, ours, "ORDER BY" in sql), f"{sql} {params}"
            searches += searches <= 5 and bool(ours.rows) and uses_tokens(databases.ours, sql, params)

    for sql in [*EXTENSIONS, TABLE, f"INSERT INTO docs {rows(150)}"]:
        databases.run(sql)
    for sql in INDEXES:
        databases.ours.execute(sql)
    databases.run(f"INSERT INTO docs {rows(150)}")
    compare("SELECT id FROM docs WHERE ?", 100)
    assert searches > 5
    for end in ("ROLLBACK", "COMMIT"):
        databases.run("BEGIN")
        databases.run(f"INSERT INTO docs {rows(30)}")
        columns = "tags, data, words, title, state"
        shuffle = f"({columns}) = (SELECT {columns} FROM docs AS other WHERE other.id = docs.id + 1)"
        compare(f"UPDATE docs SET {shuffle} WHERE id % 3 = 0 AND (?) RETURNING id", 4)
        compare("DELETE FROM docs WHERE id % 7 = 0 AND (?) RETURNING id", 3)
        compare("SELECT id FROM docs WHERE ?", 12)
        databases.run(end)
        compare("SELECT id FROM docs WHERE ? ORDER BY id DESC LIMIT 4", 12)


@pytest.fixture
def filled(store: StoreClient) -> StoreClient:
    """Has 2,000 rows, each with a common token and a rare one in every column."""
    for sql in [*EXTENSIONS, TABLE, *INDEXES]:
        store.execute(sql)
    store.execute(
        """INSERT INTO docs SELECT n, n % 2, 'open', ARRAY['all', 't' || n], ARRAY[n], document, document,
            hstore('n', n::text), to_tsvector('simple', 'all w' || n || 'x'), 'Everywhere ' || md5(n::text)
        FROM generate_series(1, 2000) AS n,
            jsonb_build_object('all', true, 'a', jsonb_build_array(n), 'k' || n, 1) AS document"""
    )
    return store


SEVENTH = "8f14e45fceea167a"  # md5('7') begins like this
SELECTIVE = [
    "docs WHERE tags @> '{all,t7}'",
    "docs WHERE tags && ARRAY['t7', 'none']",
    "docs WHERE owner = 1 AND tags @> '{all}' AND amounts @> '{7.0}'",
    """docs WHERE data @> '{"all": true, "a": [7.0]}'""",
    """docs WHERE paths @> jsonb_build_object('a', '[7]'::jsonb)""",
    "docs WHERE data -> 'a' @> '7' AND data ?& '{all}'",
    "docs WHERE data ? 'k7' ORDER BY id LIMIT 3",
    "docs WHERE pairs @> 'n=>7'",
    "docs WHERE words @@ to_tsquery('simple', 'al:* & w7x:* & !w8x')",
    "docs, plainto_tsquery('all w7x') AS query WHERE words @@ query",
    "docs WHERE to_tsvector('english', coalesce(title, '') || ' x') @@ plainto_tsquery('english', md5('7'))",
    f"docs WHERE title LIKE '%where {SEVENTH}%'",
    f"docs WHERE title ILIKE '%{SEVENTH.upper()}%' AND tags @> '{{all}}'",
    f"docs WHERE state = 'open' AND upper(title::text) LIKE upper('%{SEVENTH}%')",
    f"docs WHERE title LIKE '%{SEVENTH}%' OR tags @> '{{t7}}'",
    f"docs WHERE title %> '{SEVENTH}'",
    f"docs WHERE id IN (SELECT id FROM docs WHERE title LIKE '%{SEVENTH}%')",
    "docs JOIN docs AS partner USING (id) WHERE partner.tags @> '{t7}'",
]


def test_a_search_reads_only_about_the_rows_that_match(filled: StoreClient) -> None:
    for source in SELECTIVE:
        sql = f"SELECT id FROM {source}"
        assert filled.execute(sql).rows == [[7]], sql
        plan = explained(filled, sql)
        assert plan["Rows Read"] <= (110 if " AND tags" in sql and "ILIKE" in sql else 8), plan["Steps"]
    assert explained(filled, f"SELECT count(*) FROM docs WHERE title LIKE '%{SEVENTH}%'")["Rows Read"] <= 8
    assert explained(filled, "DELETE FROM docs WHERE tags @> '{t7}'")["Rows Read"] <= 8
    # The parameters may turn out to be what the index has, or not.
    sql = "SELECT id FROM docs WHERE to_tsvector($1::regconfig, coalesce(title, $2) || $3) @@ plainto_tsquery(md5('7'))"
    assert explained(filled, sql, ["english", "", " x"])["Rows Read"] <= 8
    assert filled.execute(sql, ["simple", "", " x"]).rows == [[7]]
    assert not uses_tokens(filled, sql, ["simple", "", " x"])
    assert not uses_tokens(filled, "SELECT id FROM docs WHERE id = 7 AND tags @> '{all}'")
    assert filled.execute("SELECT count(*) FROM docs WHERE tags @> '{all}'").rows == [[2000]]


def test_the_gateway_maintains_an_index_of_plain_columns_itself(nodes: Callable[[str], DatabasePair]) -> None:
    databases = nodes("event loop")  # the other node may read no rows in its event loop
    databases.clear()
    databases.run("CREATE TABLE notes (id INT PRIMARY KEY, n INT UNIQUE, tags TEXT[], data JSONB, words TSVECTOR)")
    databases.run("CREATE INDEX ON notes USING gin (tags, data, words)")
    databases.run("INSERT INTO notes (id) SELECT generate_series(10, 200)")
    insert = "INSERT INTO notes VALUES ($1, $1, NULL, $2, NULL)"
    writes: list[tuple[str, list[Any]]] = [
        *[(insert, [id, {"b": 1.50, "a": [id]}]) for id in (1, 2, 3)],
        ("UPDATE notes SET n = n + 5 WHERE id = $1", [1]),
        ("DELETE FROM notes WHERE id = $1", [2]),
    ]
    for sql, params in writes:
        assert explained(databases.ours, sql, params)["Evaluator"] == "gateway", sql
        databases.run(sql, params)
    for condition in ("data ? 'a'", """data @> '{"b": 1.5}'"""):
        sql = f"SELECT id FROM notes WHERE {condition} ORDER BY id"
        assert databases.ours.execute(sql).rows == [[1], [3]]
        assert explained(databases.ours, sql)["Rows Read"] == 5  # two entries, two rows, and an old version
    long_tag = random.Random(0).randbytes(2000).hex()
    theirs, ours = databases.query("INSERT INTO notes (id, tags) VALUES (4, $1)", [[long_tag]])
    assert theirs.error == ours.error == "54000"


def test_no_row_is_refused_or_missed_for_its_tokens(store: StoreClient) -> None:
    for sql in [*EXTENSIONS, TABLE, *INDEXES]:
        store.execute(sql)
    store.execute("INSERT INTO docs (id) SELECT generate_series(10, 200)")
    store.execute("INSERT INTO docs (id, amounts) SELECT 1, array_agg(n) FROM generate_series(1, 30000) AS n")
    store.execute("INSERT INTO docs (id, paths) VALUES (2, $1::text::jsonb)", ['{"a":' * 2000 + "1" + "}" * 2000])
    assert store.execute("SELECT id FROM docs WHERE amounts @> '{29999}'").rows == [[1]]
    assert store.execute(
        "SELECT id FROM docs WHERE paths @> $1::text::jsonb", ['{"a":' * 2000 + "1.0" + "}" * 2000]
    ).rows == [[2]]
    assert store.execute("SELECT id FROM docs WHERE amounts && $1", [list(range(1, 3000))]).rows == [[1]]
    nested = "'a' & ('b' | (" * 60 + "'c'" + "))" * 60
    assert store.execute("SELECT id FROM docs WHERE words @@ $1::text::tsquery", [nested]).rows == []
    assert store.execute("DELETE FROM docs WHERE amounts @> '{1}'").row_count == 1
