"""Loads and unloads files through the client, the command line and REST, on one cluster."""

from __future__ import annotations

import asyncio
import io
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from django.core.management import CommandError, call_command

from tests.support.bulk import PEOPLE_TYPES, SPELLINGS, workbook
from tests.support.cluster import ROOT, LocalCluster
from tests.support.docs import DOCS, examples, run_python_examples
from tests.support.logs import log_errors
from tests.support.rest import ApiClient, check_problem, http_client
from tests.support.tiers import long, sampled
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.client import Cluster, aio
from txstore.client.bulk.layout import FORMATS, MEDIA_TYPES
from txstore.client.bulk.options import LoadOptions
from txstore.client.loading import BulkMixin
from txstore.config.data_dir import DataDir
from txstore.errors import BadRequest, KeyReused, NotFound, StoreError, TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.requests import Reply, Request, Statement, StatementContext

VALUES = {
    "SMALLINT": ["-32768"],
    "BIGINT": ["9223372036854775807"],
    "REAL": ["0.1", "-0", "NaN", "1e-45"],
    "FLOAT8": ["0.30000000000000004", "-Infinity", "1.7976931348623157e308"],
    "NUMERIC": ["1.500", "123456789012345678901234567890123456789012345.1", "Infinity"],
    "NUMERIC(10, 2)": ["-0.10", "99999999.99"],
    "NUMERIC(12, 10)": ["0", "0.0000000001"],
    "NUMERIC(5, 1)": ["1.5", "NaN"],
    "BOOLEAN": ["t", "f"],
    "TEXT": ["", '""', 'a,"b"\r\nc\n', "\\.", "\\N", " ", "null", "\ufeffé😀\u2028"],
    "CHAR(3)": ["a", ""],
    "VARCHAR(3)": ["a "],
    "BYTEA": ["\\x", "\\x00ff0a"],
    "UUID": ["0197a0b1-0000-7000-8000-0000000000ff"],
    "DATE": ["0001-01-01", "9999-12-31"],
    "TIME": ["23:59:59.999999", "24:00:00"],
    "TIMESTAMP": ["2026-01-02 03:04:05.000006", "-infinity"],
    "TIMESTAMPTZ": ["0001-01-01 00:00:00Z", "2026-01-02 03:04:05.678+05:30"],
    "INTERVAL": ["1 year -2 days 00:00:00.5"],
    "JSONB": ["null", '"null"', '""', '{"a": [1.10, null]}', "123456789012345678901234567890.0", "[]"],
    "JSON": ['{"b":1,  "b":2}', " [1,\n2] ", '["\\u0000"]', "true"],
    "INT[]": ["{}", "{1,NULL}", "{{1},{2}}", "[0:1]={7,8}"],
    "TEXT[]": ['{"",NULL,"NULL","a,\\"b"}'],
    "FLOAT8[]": ["{NaN,0.1}"],
    "JSONB[]": ['{"null",NULL,"[1]"}'],
    "INET": ["10.0.0.1", "::1/64"],
    "BIT(3)": ["101"],
    "INT4RANGE": ["empty", "[1,5)"],
    "mood": ["so so"],
    "pair": ["(,)", '(1,"")'],
    "document": ['{"a": 1}', "null"],
}
USER_TYPES = (
    "CREATE TYPE mood AS ENUM ('so so')",
    "CREATE TYPE pair AS (a INT, b TEXT)",
    "CREATE DOMAIN document AS JSONB",
    "CREATE DOMAIN hours AS INTERVAL HOUR",
    "CREATE DOMAIN numbers AS INT[]",
    'CREATE TYPE nest AS (pairs pair[], "the doc" document, list numbers)',
)
COLUMNS = ", ".join(f"c{at} {type}" for at, type in enumerate(VALUES))
PEOPLE = "(id INT PRIMARY KEY, mail VARCHAR(9) UNIQUE, age INT CHECK (age > 0), boss INT REFERENCES {} DEFERRABLE {})"


@pytest.fixture(scope="module")
def client(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        for sql in (*USER_TYPES, f"CREATE TABLE every_type ({COLUMNS})"):
            client.execute(sql)
        rows = [[of[at] if at < len(of) else None for of in VALUES.values()] for at in (0, *range(10))]
        literals = [["NULL" if value is None else f"'{value}'" for value in row] for row in rows]
        client.execute(f"INSERT INTO every_type VALUES {', '.join('(' + ', '.join(row) + ')' for row in literals)}")
        yield client


@pytest.fixture
def api(web: WebServer) -> ApiClient:
    return ApiClient(web.address, web.token)


def table(client: Cluster, columns: str) -> str:
    name = f"t{uuid.uuid4().hex}"
    client.execute(f"CREATE TABLE {name} {columns.format(name, 'INITIALLY DEFERRED')}")
    return name


def texts(client: Cluster, name: str) -> list[str]:
    return sorted(text for (text,) in client.stream(f"SELECT t::text FROM {name} AS t"))


def unloaded(client: Cluster, name: str, format: str) -> io.BytesIO:
    file = io.BytesIO()
    client.unload(name, file, format)
    return io.BytesIO(file.getvalue())


def parquet(**columns: Any) -> bytes:
    file = io.BytesIO()
    pq.write_table(pa.table(columns), file, compression="zstd")
    return file.getvalue()


# -- values


@pytest.mark.smoke
@pytest.mark.parametrize("format", FORMATS)
def test_values_of_every_type_and_duplicate_rows_survive_a_round_trip(client: Cluster, format: str) -> None:
    copy = table(client, f"({COLUMNS})")
    assert client.load(copy, unloaded(client, "every_type", format), format) == 11
    assert texts(client, copy) == texts(client, "every_type")


@pytest.mark.parametrize("format", sampled(FORMATS, 3))
def test_keys_stay_sequences_continue_and_generated_columns_are_computed(client: Cluster, format: str) -> None:
    columns = """(id INT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, "a ""b"", c" SERIAL, note TEXT DEFAULT 'none',
        down INT GENERATED BY DEFAULT AS IDENTITY (INCREMENT -2),
        twice BIGINT GENERATED ALWAYS AS (2::bigint * id) STORED)"""
    first = table(client, columns)
    copy = table(client, columns)
    client.load(first, [{"note": None}, {"note": ""}, {}])
    client.load(copy, unloaded(client, first, format), format)
    client.load(copy, [{"id": -1, "down": 5, 'a "b", c': 1}])
    client.load(copy, [{}])
    assert texts(client, copy) == [
        "(-1,1,none,5,-2)",
        "(1,1,,-1,2)",
        '(2,2,"",-3,4)',
        "(3,3,none,-5,6)",
        "(4,4,none,-7,8)",
    ]


def test_parquet_has_typed_columns_unless_a_late_value_needs_text(
    client: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("txstore.client.bulk.layout.PAGE_ROWS", 100)
    name = table(client, "(id INT PRIMARY KEY, day DATE, until DATE, price NUMERIC(6, 2))")
    days = [*["2026-01-02"] * 249, "infinity"]
    client.load(name, [{"id": id, "day": days[0], "until": day} for id, day in enumerate(days)])
    assert client.unload(name, tmp_path / "days.parquet").rows == 250
    found = pq.read_table(tmp_path / "days.parquet")
    assert found.schema.types == [pa.int32(), pa.date32(), pa.string(), pa.decimal128(6, 2)]
    assert found["until"].to_pylist() == days
    assert os.listdir(tmp_path) == ["days.parquet"]


def test_parquet_of_other_programs_is_loaded(client: Cluster) -> None:
    name = table(client, "(n INT, at TIMESTAMPTZ, tags TEXT[], doc JSONB, kind TEXT, span INTERVAL)")
    at = pa.array([1_000_000_001], pa.timestamp("ns", "Europe/Paris"))
    span = pa.array([90], pa.duration("s"))
    file = parquet(
        n=[1.0], at=at, tags=[["a", None]], doc=[{"k": 1}], kind=pa.array(["x"]).dictionary_encode(), span=span
    )
    client.load(name, io.BytesIO(file), "parquet")
    assert texts(client, name) == ['(1,"1970-01-01 00:00:01+00","{a,NULL}","{""k"": 1}",x,00:01:30)']


def test_a_value_is_read_as_its_declared_type_reads_it(client: Cluster) -> None:
    nest = {"list": [1], "the doc": "1", "pairs": [{"b": 'a,"\\'}, None, {"a": 2, "b": ""}, "(3,c)"]}
    values = {
        "INTERVAL MINUTE TO SECOND": "1:30",
        "hours": 5,
        "hours[]": [5, None],
        "INTERVAL DAY[]": "{5}",
        "INTERVAL DAY": None,
        "numbers[]": '{"{1,2}"}',
        "document[]": ["1"],
        "nest": nest,
        "nest[]": [[nest], [{}]],
    }
    columns = f"({', '.join(f'c{at} {type}' for at, type in enumerate(values))})"
    name = table(client, columns)
    row = {f"c{at}": value for at, value in enumerate(values.values())}
    client.load(name, [row])
    expected = client.query(f"SELECT t::text FROM json_to_record($1::text::json) AS t {columns}", [json.dumps(row)])
    assert texts(client, name) == expected[0]
    with pytest.raises(BadRequest, match=r"^line 1: .*the type nest has no field 'lost'"):
        client.load(name, [{"c7": {"lost": 1}}])


@pytest.mark.long
def test_the_same_file_in_many_spellings_loads_equal_rows(client: Cluster) -> None:
    columns = ", ".join(f"{name} {type}" for name, type in PEOPLE_TYPES.items())
    name = table(client, f"({columns}, PRIMARY KEY (id))")
    for spelling, (format, data, options) in SPELLINGS.items():
        client.load(name, io.BytesIO(data), format, options=LoadOptions(**options))
        rows = client.execute(f"DELETE FROM {name} AS t RETURNING t::text").rows
        assert sorted(rows) == [['(1,"Zoë M",2024-03-04,1234.50,t,"late, again")'], ["(2,Bob,2023-11-02,-7.25,f,)"]], (
            spelling
        )


@pytest.mark.parametrize(
    ("last_line", "cause"),
    [
        (b"03.04.2026,1,", "--date-order"),
        (b',"1,5",', "--decimal"),
        (b",1,\xeb", "--encoding"),
        (b",1\n03.04.2026,1,", "the row has 2 fields"),
        (b",1,\0", "NUL"),
        (b",1\r,x", "the row has 2 fields"),
    ],
)
def test_a_file_that_is_ambiguous_or_malformed_at_its_end_stores_nothing(
    client: Cluster, last_line: bytes, cause: str
) -> None:
    name = table(client, "(due DATE, amount NUMERIC, note TEXT)")
    data = b"due,amount,note\n" + b"2026-01-02,1,x\n" * 2_000 + last_line
    with pytest.raises(BadRequest, match=f"^line 2002: .*{cause}.*; no row is committed$"):
        client.load(name, io.BytesIO(data), "csv", batch_rows=10)
    assert texts(client, name) == []


@pytest.mark.parametrize("format", ["csv", "parquet", "xlsx"])
def test_a_pipe_is_read_to_its_end_before_a_row_is_stored(
    client: Cluster, format: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("txstore.client.bulk.spool.MEMORY_BYTES", 100)
    name = table(client, "(due DATE)")
    dates = ["2026-01-02"] * 20 + ["03.04.2026"]
    files = {
        "csv": "\n".join(["due", *dates]).encode(),
        "parquet": parquet(due=dates),
        "xlsx": workbook(One=[[text] for text in ("due", *dates)]),
    }

    def load(**options: Any) -> int:
        reading, writing = os.pipe()
        with open(writing, "wb") as pipe:
            pipe.write(files[format])
        with open(reading, "rb") as pipe:
            return client.load(name, pipe, format, batch_rows=10, options=LoadOptions(**options))

    with pytest.raises(BadRequest, match=r"--date-order.*; no row is committed$"):
        load()
    assert load(date_order="dmy") == 21
    assert texts(client, name) == ["(2026-01-02)"] * 20 + ["(2026-04-03)"]


def test_only_the_dates_within_a_composite_value_need_an_order(client: Cluster) -> None:
    client.execute("CREATE TYPE release AS (version TEXT, day DATE)")
    name = table(client, "(last release, earlier release[])")
    release = {"version": '1.2.34, "5.6.78"', "day": "2026-01-02"}
    client.load(name, [{"last": release, "earlier": [release, None]}])
    client.load(name, unloaded(client, name, "csv"), "csv")
    assert client.query(f"SELECT (last).version, (earlier[1]).day::text FROM {name}")[:] == [[*release.values()]] * 2
    short = {**release, "day": "03.04.2026"}
    for row in ({"last": short}, {"earlier": [release, short]}, {"earlier": '{"(\\"a,b\\",03.04.2026)"}'}):
        with pytest.raises(BadRequest, match=r"'03\.04\.2026' .*--date-order"):
            client.load(name, [row])


@pytest.mark.parametrize("batch_rows", [0, 2])
def test_a_missing_key_gets_the_default_in_any_line(client: Cluster, batch_rows: int) -> None:
    client.execute(f"CREATE DOMAIN level{batch_rows} AS INT DEFAULT 3")
    columns = f"n INT, id INT GENERATED ALWAYS AS IDENTITY, note VARCHAR(4) DEFAULT 'none', level level{batch_rows}"
    name = table(client, f"({columns})")
    rows = [{"n": 1}, {"n": 2, "note": "\\D", "level": 1}, {"note": None, "id": 50, "n": 3}, {"n": 4, "level": None}]
    key = uuid4()
    client.load(name, rows, batch_rows=batch_rows, idempotency_key=key)
    client.load(name, rows, batch_rows=batch_rows and 3, idempotency_key=key)
    found = client.query(f"SELECT id, note, level FROM {name} ORDER BY n")
    assert [row[1:] for row in found] == [["none", 3], ["\\D", 1], [None, 3], ["none", None]]
    assert found[2][0] == 50
    assert len({row[0] for row in found}) == 4
    assert client.execute(f"INSERT INTO {name} DEFAULT VALUES RETURNING id").rows[0][0] > 50


def test_the_search_path_finds_the_table_but_replaces_no_function_of_an_unload(client: Cluster) -> None:
    client.execute("CREATE DATABASE overloaded")
    client.execute("ALTER DATABASE overloaded SET search_path = sales, public")
    own = client.in_database("overloaded")
    own.execute("CREATE SCHEMA sales")
    own.execute("CREATE TABLE sales.t (id SERIAL PRIMARY KEY)")
    own.execute("CREATE TABLE t (id SERIAL PRIMARY KEY)")
    own.load("t", [{"id": 7}])
    own.load("public.t", [{"id": 3}])
    own.execute("INSERT INTO sales.t DEFAULT VALUES")
    own.execute("DELETE FROM sales.t WHERE id = 8")
    own.execute("CREATE FUNCTION sales.to_json(int) RETURNS json LANGUAGE sql RETURN '0'::json")
    own.execute("CREATE FUNCTION sales.quote_ident(name) RETURNS text LANGUAGE sql RETURN '1'")
    assert unloaded(own, "t", "csv").read() == b"id\n7\n"
    assert unloaded(own, "t", "jsonl").read() == b'{"id":7}\n'
    assert unloaded(own, "public.t", "csv").read() == b"id\n3\n"
    client.execute("DROP DATABASE overloaded")


def test_the_search_path_replaces_nothing_that_a_copy_calls(client: Cluster) -> None:
    client.execute("CREATE DATABASE shadowed")
    own = client.in_database("shadowed")
    own.execute("CREATE SCHEMA sales")
    own.execute("CREATE TABLE sales.t (id INT GENERATED ALWAYS AS IDENTITY, n INT DEFAULT 5, took INTERVAL HOUR)")
    for signature in ("format_type(regtype, int)", "pg_get_serial_sequence(text, name)"):
        own.execute(f"CREATE FUNCTION sales.{signature} RETURNS text LANGUAGE sql RETURN 'wrong'")
    own.execute("CREATE FUNCTION sales.jsonb_array_elements(jsonb) RETURNS jsonb LANGUAGE sql RETURN '[0]'::jsonb")
    own.execute("CREATE FUNCTION sales.jsonb_build_object(text, jsonb) RETURNS jsonb LANGUAGE sql RETURN '{}'::jsonb")
    client.execute("ALTER DATABASE shadowed SET search_path = sales, pg_catalog")
    own.load("t", [{"id": 7, "took": "2"}, {"n": 1}])
    assert texts(own, "sales.t") == ["(1,1,)", "(7,5,02:00:00)"]
    client.execute("DROP DATABASE shadowed")


@pytest.mark.long
def test_a_load_and_rest_use_the_settings_of_their_database(client: Cluster, api: ApiClient) -> None:
    client.execute("CREATE DATABASE german")
    german = client.in_database("german")
    for setting in ("timezone = 'Europe/Berlin'", "datestyle = German", "search_path = sales, public"):
        client.execute(f"ALTER DATABASE german SET {setting}")
    german.execute("CREATE SCHEMA sales")
    german.execute("CREATE TABLE t (way TEXT)")

    def rest(sql: str, *params: object) -> Any:
        body = json.dumps({"statements": [{"sql": sql, "params": params}], "timeout_ms": 60_000})
        response = api.request("POST", "/api/v1/transactions?dbname=german", body.encode())
        assert response.status == 200, response.body
        return response.body["results"][0]["rows"]

    rest("CREATE TABLE t (way TEXT PRIMARY KEY, due DATE, paid TIMESTAMPTZ)")
    rest("INSERT INTO t VALUES ('text', '03/04/2026', '2026-07-01 00:30')")
    rest("INSERT INTO t VALUES ('parameters', $1, $2)", "2026-04-03", "2026-06-30T22:30:00Z")
    german.load("t", io.BytesIO(b"way,due,paid\nload,03/04/2026,2026-07-01 00:30"), "csv")
    american = io.BytesIO(b"way,due,paid\noption,04/03/2026,2026-07-01 00:30")
    german.load("t", american, "csv", options=LoadOptions(date_order="mdy"))
    upload = b"way;due;paid\nupload;26.04.03;2026-07-01 00:30"
    assert (
        api.request("POST", "/api/v1/rows/t?dbname=german&date_order=ymd", upload, Content_Type="text/csv").status
        == 200
    )
    stored = german.query("SELECT due::text, paid::text, count(*) FROM sales.t GROUP BY 1, 2")
    assert stored[:] == [["2026-04-03", "2026-06-30 22:30:00+00", 5]]
    assert unloaded(german, "t", "csv").read().count(b",2026-04-03,2026-06-30 22:30:00+00\n") == 5

    queries = [f"SELECT due, paid, ARRAY[paid], paid - due FROM sales.t {end}" for end in ("LIMIT 1", "GROUP BY 1, 2")]
    in_berlin = [rest(sql)[0][:3] for sql in queries]
    client.execute("ALTER DATABASE german RESET ALL")
    german.execute("CREATE TABLE later (id INT)")
    rest("TABLE later")
    assert [rest(sql)[0][:3] for sql in queries] == in_berlin, "results keep their forms"
    assert rest("TABLE t") == []
    client.execute("DROP DATABASE german")


def test_a_table_with_more_rows_than_a_sheet_is_refused_before_they_are_read(
    client: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("txstore.client.loading.MAX_SHEET_ROWS", 10)
    with pytest.raises(TooLarge, match="choose another format"):
        client.unload("every_type", tmp_path / "all.xlsx")
    assert os.listdir(tmp_path) == []


# -- errors and repeats


def people(bad_line: str = "") -> io.BytesIO:
    """Returns 100 rows, of which the first has two lines. `bad_line` replaces line 58."""
    lines = ["id,mail,age,boss", '0,"a', 'b",1,', *(f"{n},m{n},1,0" for n in range(1, 100))]
    lines[57] = bad_line or lines[57]
    return io.BytesIO("\n".join(lines).encode(errors="surrogateescape"))


@pytest.fixture(scope="module")
def staff(client: Cluster) -> str:
    return table(client, PEOPLE)


@pytest.mark.parametrize(
    ("bad_line", "sqlstate"),
    [
        ("54,new,1,", "23505"),
        ("55,m3,1,", "23505"),
        ("55,m55,0,", "23514"),
        ("55,m55,1,999", "23503"),
        ("55,m55,old,", "22P02"),
        ("55,longer than 9,1,", "22001"),
    ],
)
def test_an_error_names_its_line_and_the_load_can_continue(
    client: Cluster, staff: str, bad_line: str, sqlstate: str
) -> None:
    client.execute(f"DELETE FROM {staff}")
    with pytest.raises(StoreError, match=r"^line 58: .*; the first 40 rows are committed$") as caught:
        client.load(staff, people(bad_line), "csv", batch_rows=40)
    info = caught.value.info
    assert (info.sqlstate, info.detail["line"], info.detail["committed_rows"]) == (sqlstate, 58, 40)
    assert client.query(f"SELECT count(*), max(id) FROM {staff}")[0] == [40, 39]
    assert client.load(staff, people(), "csv", skip=40, idempotency_key=info.detail["key"]) == 100
    assert client.query(f"SELECT count(*) FROM {staff}")[0] == [100]


def test_a_formatted_cell_in_csv_is_refused_with_a_remedy_that_works(client: Cluster) -> None:
    name = table(client, "(paid BOOLEAN, total NUMERIC, due DATE)")
    for row in ("WAHR;1;", "true;1.234,50 €;", "true;1;3. März 2026"):
        file = f"paid;total;due\n{row}\n".encode()
        with pytest.raises(BadRequest, match=r"^line 2: invalid input syntax .* save as \.xlsx"):
            client.load(name, io.BytesIO(file), "csv")
    with pytest.raises(BadRequest, match='"WAHR"; no row'):
        client.load(name, [{"paid": "WAHR"}])
    client.load(name, io.BytesIO(workbook(one=[["paid", "total"], [True, 1234.5]])), "xlsx")
    assert client.query(f"SELECT paid, total::text FROM {name}")[:] == [[True, "1234.5"]]


@pytest.mark.parametrize("batch_rows", [long(7), long(30), 45, long(1_000)])
def test_a_load_continues_with_batches_of_another_size_but_not_with_other_rows(
    client: Cluster, batch_rows: int
) -> None:
    name = table(client, "(n INT)")
    key = uuid.uuid4()
    rows = [{"n": n} for n in range(100)]
    client.load(name, rows[:60], batch_rows=30, idempotency_key=key)
    for others in (rows[1:], rows[:20]):
        with pytest.raises(KeyReused, match="an earlier load with this key had other rows from row 1 on"):
            client.load(name, others, batch_rows=batch_rows, idempotency_key=key)
    with pytest.raises(KeyReused):
        client.load(name, rows, batch_rows=0, idempotency_key=key)
    assert client.load(name, rows, batch_rows=batch_rows, idempotency_key=key) == 100
    assert client.load(name, rows, batch_rows=11, idempotency_key=key) == 100
    assert client.query(f"SELECT n FROM {name} ORDER BY n")[:] == [[n] for n in range(100)]


def test_a_batch_with_another_date_order_is_no_repeat(client: Cluster) -> None:
    name = table(client, "(due DATE)")
    key = uuid4()
    client.load(name, [{"due": "03/04/2026"}], idempotency_key=key, options=LoadOptions(date_order="dmy"))
    with pytest.raises(KeyReused):
        client.load(name, [{"due": "03/04/2026"}], idempotency_key=key, options=LoadOptions(date_order="mdy"))


def test_no_value_is_dropped_silently(client: Cluster) -> None:
    name = table(client, "(a INT, b INT, c INT DEFAULT 7)")
    for second, message in (({"d": 1}, "has no column 'd'"), ({"c": 1, "C": 2}, "the column c is named twice")):
        with pytest.raises(StoreError, match=f"^line 2: .*{message}"):
            client.load(name, [{"a": 1}, second])
    client.load(name, [{"a": 1}, {"b": 2}])
    assert texts(client, name) == ["(,2,7)", "(1,,7)"]
    with pytest.raises(NotFound):
        client.load("nowhere", [])


def test_a_malformed_copy_in_a_request_is_refused(client: Cluster) -> None:
    name = table(client, "(a INT)")
    copy_in = f"COPY {name} (a) FROM STDIN (FORMAT csv)"
    for sql, params, read_only in (
        ("", [], None),
        (f"{copy_in}; {copy_in}", [b"1"], None),
        (copy_in, [], None),
        (copy_in, {"a": b"1"}, None),
        (copy_in, [b"1,2"], None),
        (copy_in, [b"1"], True),
        (f"COPY {name} FROM PROGRAM 'id'", [b"1"], None),
        (f"COPY (INSERT INTO {name} VALUES (1) RETURNING a) TO STDOUT (FORMAT csv)", [], True),
        (f"COPY (DROP TABLE {name}) TO STDOUT (FORMAT csv)", [], True),
        ("COPY () TO STDOUT (FORMAT csv)", [], True),
    ):
        with pytest.raises(BadRequest):
            client.submit(Request([Statement(sql, params, is_copy=True)], read_only=read_only))
    assert texts(client, name) == []


def test_a_function_of_the_client_does_not_confuse_a_copy(client: Cluster) -> None:
    """This request has once ended each node that got it."""
    name = table(client, "(a INT)")
    client.execute("CREATE SCHEMA own")
    client.execute("CREATE FUNCTION own.quote_ident(name) RETURNS INT LANGUAGE sql RETURN 1")
    context = StatementContext(search_path=("own", "public"))
    copy = Statement(f"COPY {name} (a) FROM STDIN (FORMAT csv)", [b"1"], context=context, is_copy=True)
    client.submit(Request([copy]))
    assert texts(client, name) == ["(1)"]


@pytest.mark.long
def test_each_row_is_loaded_once_although_nodes_die_and_the_load_is_repeated(
    client: Cluster, local_cluster: LocalCluster
) -> None:
    name = table(client, "(n INT)")
    key = uuid.uuid4()
    rows = [{"n": n} for n in range(3_000)]

    def kill_during_the_next_batch(count: int) -> None:
        if count in (600, 1_800):
            local_cluster.wait_ready()
            threading.Timer(count / 60_000, local_cluster.kill, [local_cluster.leader_of("c1")]).start()

    async def again() -> int:
        async with aio.AsyncCluster.connect(
            local_cluster.endpoints(), secret=local_cluster.secret, timeout=TIMEOUT_S
        ) as other:
            return await other.load(name, rows, batch_rows=300, idempotency_key=key)

    assert client.load(name, rows, batch_rows=300, progress=kill_during_the_next_batch, idempotency_key=key) == 3_000
    local_cluster.wait_ready()
    assert asyncio.run(again()) == 3_000
    assert client.query(f"SELECT count(*), count(DISTINCT n) FROM {name}")[0] == [3_000, 3_000]


# -- the command line and REST


@pytest.mark.long
def test_the_examples_of_the_page_work(
    web: WebServer, local_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TXSTORE_HOME", str(local_cluster.directory))
    monkeypatch.setenv("TXSTORE_WEB_PORT", web.address.rpartition(":")[2])
    shell = examples(DOCS / "how-to/loading.md", "sh")
    script = "".join(code for code, _ in shell) + "rm -r $FILES"
    run = subprocess.run(["sh", "-ec", script], cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (run.returncode, run.stderr) == (0, "")
    assert re.search(re.sub(r"\d{18}|\d\\\.\d(?=\\ s)", "[0-9.]+", re.escape(shell[0][1])), run.stdout), run.stdout
    assert len(set(re.findall(r"as of (\d+)", run.stdout))) == 1
    assert '"title":"Märchen","price":"1234.50","published":"2026-04-03"' in run.stdout
    for expected in ('[[1,"Emma"]]', '[[2,"Guards! Guards!, signed"]]', '{"row_count":1}', '"title":"Persuasion"'):
        assert expected in run.stdout
    run_python_examples(DOCS / "how-to/loading.md")["cluster"].close()


@pytest.mark.long
def test_the_command_says_how_to_continue(client: Cluster, web: WebServer, tmp_path: Path) -> None:
    name = table(client, PEOPLE)
    file = tmp_path / "people.csv"
    file.write_bytes(people("55,m55,0,").getvalue())
    with pytest.raises(AssertionError, match=r"line 58: .* --skip 50 --key ") as failed:
        web.manage("load", name, str(file), "--batch-rows", "50")
    file.write_bytes(people().getvalue())
    options = re.findall(r"--skip \d+ --key [0-9a-f-]+", str(failed.value))[0].split()
    assert web.manage("load", name, str(file), *options).startswith("Loaded 50 rows")
    assert web.manage("unload", name, "-", "--format", "csv") == file.read_text() + "\n"


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "is_emptied"), [(signal.SIGKILL, False), (signal.SIGTERM, False), (signal.SIGHUP, True)]
)
def test_a_command_that_a_signal_has_stopped_stores_each_row_once_when_it_runs_again(
    client: Cluster, web: WebServer, local_cluster: LocalCluster, tmp_path: Path, number: int, is_emptied: bool
) -> None:
    name = table(client, "(n INT)")
    file = tmp_path / "numbers.csv"
    file.write_text("n\n" + "".join(f"{n}\n" for n in range(1_000)))
    command = [sys.executable, ROOT / "manage.py", "load", name, file, "--batch-rows", "1"]
    environment = {**os.environ, "TXSTORE_HOME": str(local_cluster.directory)}
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as load:
        eventually(lambda: len(texts(client, name)) > 2, "the first batches")
        load.send_signal(number)
        assert ("To continue" in load.communicate()[1]) == (number != signal.SIGKILL)
    if is_emptied:
        eventually(lambda: not client.execute(f"DELETE FROM {name}").row_count, "the last batch")
    assert ("Continuing" in web.manage("load", name, str(file))) != is_emptied
    assert client.query(f"SELECT count(*), count(DISTINCT n) FROM {name}")[0] == [1_000, 1_000]
    assert web.manage("load", name, str(file)).startswith("Loaded 1,000 rows"), "a finished load may be repeated"


def test_a_stopped_command_continues_only_with_its_options_and_while_its_key_is_kept(
    client: Cluster, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.DATA_DIR = DataDir(tmp_path)
    monkeypatch.setattr("monitoring.server.store.cluster", lambda: client)
    name = table(client, "(n INT)")
    (file := tmp_path / "numbers.csv").write_text("n\n0\n1\n2\n3\n4\n")
    commit = BulkMixin._commit

    def load(*options: str, stop_after: int = 0) -> None:
        """Runs the command. It is stopped once it has sent this many batches, before it learns the last outcome."""
        sent = itertools.count(1)

        async def commit_and_stop(*arguments: Any) -> Reply:
            reply = await commit(*arguments)
            if next(sent) == stop_after:
                raise KeyboardInterrupt
            return reply

        monkeypatch.setattr(BulkMixin, "_commit", commit_and_stop)
        call_command("load", name, str(file), "--batch-rows=1", "--skip=1", *options, stdout=io.StringIO())

    with pytest.raises(CommandError, match="Stopped"):
        load(stop_after=2)
    (checkpoint,) = (tmp_path / "loads").iterdir()
    first = checkpoint.read_bytes()
    with pytest.raises(CommandError, match="its --date-order was different"):
        load("--date-order=dmy")
    with pytest.raises(CommandError, match="Stopped"):
        load(stop_after=1)
    assert checkpoint.read_bytes() == first, "the batch in doubt is as old as before"
    with monkeypatch.context() as later:
        later.setattr("monitoring.server.management.commands.load.MAX_PAUSE", timedelta(0))
        with pytest.raises(CommandError, match="may have forgotten"):
            load(f"--key={json.loads(first)['key']}")
    load()
    assert texts(client, name) == ["(1)", "(2)", "(3)", "(4)"]


@pytest.mark.long
def test_the_command_says_that_a_file_has_no_rows(client: Cluster, web: WebServer, tmp_path: Path) -> None:
    (file := tmp_path / "empty.csv").touch()
    assert "The file has no rows." in web.manage("load", "every_type", str(file))


@pytest.mark.long
def test_a_repeated_command_counts_only_the_rows_that_it_adds(client: Cluster, web: WebServer, tmp_path: Path) -> None:
    name = table(client, "(id INT PRIMARY KEY)")
    key = uuid4()
    client.load(name, [{"id": 1}, {"id": 2}], batch_rows=1, idempotency_key=key)
    file = tmp_path / "ids.csv"
    file.write_text("id\n1\n2\n3\n")
    for loaded, left_out in (("1 row", "2 rows"), ("0 rows", "3 rows")):
        output = web.manage("load", name, str(file), "--key", str(key))
        assert re.match(f"Loaded {loaded} into .*\nLeft out {left_out} that", output), output
    assert len(client.query(f"TABLE {name}")) == 3


@pytest.mark.parametrize("format", sampled(FORMATS, 3))
def test_rest_copies_a_table_page_by_page(client: Cluster, api: ApiClient, format: str) -> None:
    columns = "(id INT PRIMARY KEY, c0 TEXT)"
    first = table(client, columns)
    copy = table(client, columns)
    client.load(first, [{"id": id, "c0": ""} for id in range(40)])
    wanted = texts(client, first)
    path = f"/api/v1/rows/{first}?format={format}&page_rows=36"
    counts = []
    while path:
        with http_client(api.address, api.token) as http:
            page = http.get(path).raise_for_status()
        data = page.content
        path = page.headers.get("Link", "<>")[1:].partition(">")[0]
        client.execute(f"DELETE FROM {first}")
        response = api.request("POST", f"/api/v1/rows/{copy}", data, Content_Type=page.headers["Content-Type"])
        counts.append(response.body["row_count"])
    assert len(counts) > 1
    assert texts(client, copy) == wanted


def test_rest_loads_all_rows_or_none_and_once_under_a_key(client: Cluster, api: ApiClient) -> None:
    path = f"/api/v1/rows/{table(client, PEOPLE)}"
    key = str(uuid.uuid4())
    refused = api.request("POST", path, people("55,m3,1,").getvalue(), Content_Type="text/csv", Idempotency_Key=key)
    assert check_problem(refused, 409, "constraint", "23505")["line"] == 58
    for _ in range(2):
        response = api.request("POST", path, people().getvalue(), Content_Type="text/csv", Idempotency_Key=key)
        assert response.body == {"row_count": 100}
    assert api.txn_status(key).body["state"] == "committed"


@pytest.mark.long
def test_rest_refuses_files_that_would_hurt_others(
    client: Cluster, api: ApiClient, local_cluster: LocalCluster
) -> None:
    name = table(client, "(a TEXT)")
    bomb = parquet(a=pa.DictionaryArray.from_arrays([0] * 1_000, ["x" * 5_000_000]).cast(pa.dictionary("i4", "str")))
    for format, data, status in (
        ("parquet", bomb, 413),
        ("parquet", b"PAR1 no file", 400),
        ("csv", b"a" + b"\n" * 4_000_000, 413),
        ("csv", b"a" * (MAX_MESSAGE_BYTES + 1), 413),
        ("csv", b"," * 4_000_000, 400),
        ("jsonl", b'{"a":' + b"[" * 60_000, 400),
    ):
        response = api.request("POST", f"/api/v1/rows/{name}", data, Content_Type=MEDIA_TYPES[format])
        check_problem(response, status, "too_large" if status == 413 else "bad_request")
    check_problem(api.request("POST", f"/api/v1/rows/{name}", b"{}"), 415, "unsupported_media_type")
    check_problem(api.request("GET", "/api/v1/rows/nowhere"), 404, "not_found")
    assert (texts(client, name), log_errors(local_cluster.directory)) == ([], [])


def test_rest_pages_a_query_on_one_snapshot(client: Cluster, api: ApiClient) -> None:
    name = table(client, "(id INT PRIMARY KEY)")
    client.load(name, [{"id": id} for id in range(5)])
    query = {"sql": f"SELECT id FROM {name} ORDER BY id", "page_rows": 3}
    pages = []
    while query.get("cursor", "") is not None:
        page = api.request("POST", "/api/v1/queries", json.dumps(query).encode()).body
        pages.append(page["result"]["rows"])
        query["cursor"] = page["next"]
        client.execute(f"DELETE FROM {name}")
    assert len(pages) > 1
    assert [id for rows in pages for (id,) in rows] == list(range(5))


@pytest.mark.long
def test_rest_pages_a_large_result_and_keeps_the_permissions(client: Cluster, api: ApiClient, web: WebServer) -> None:
    name = table(client, "(id INT PRIMARY KEY, note TEXT)")
    client.load(name, [{"id": id, "note": "x" * 500} for id in range(300)])
    code = (
        "from django.contrib.auth.models import Group, User; from knox.models import AuthToken;"
        "user = User.objects.create_user('reader'); user.groups.add(Group.objects.get(name='readers'));"
        "print(AuthToken.objects.create(user)[1])"
    )
    reader = ApiClient(api.address, web.manage("shell", "-v", "0", "-c", code).strip())
    query = {"sql": f"SELECT * FROM {name}", "page_rows": 200}
    ids = []
    while query.get("cursor", "") is not None:
        page = reader.request("POST", "/api/v1/queries", json.dumps(query).encode()).body
        query["cursor"], ids = page["next"], [*ids, *(row[0] for row in page["result"]["rows"])]
    assert ids == list(range(300))
    assert reader.request("GET", f"/api/v1/rows/{name}").status == 200
    check_problem(reader.request("POST", f"/api/v1/rows/{name}", b"id\n-1", Content_Type="text/csv"), 403, "forbidden")
    client.execute("CREATE TABLE txstore_kept (id INT)")
    refused = api.request("POST", "/api/v1/rows/txstore_kept", b"id\n1", Content_Type="text/csv")
    check_problem(refused, 400, "bad_request", "42501")


def test_a_sequence_continues_whatever_its_name(client: Cluster) -> None:
    client.execute("CREATE SEQUENCE loaded")
    client.execute("CREATE TABLE numbered_by_name (id INT PRIMARY KEY DEFAULT nextval('loaded'))")
    client.load("numbered_by_name", [{"id": 5}])
    assert client.execute("INSERT INTO numbered_by_name DEFAULT VALUES RETURNING id").rows[0][0] > 5
    with pytest.raises(BadRequest):
        client.on_behalf_of(1).execute("CREATE SEQUENCE txstore_loaded")
