"""The numbers within JSON keep their digits, in both directions and through every interface."""

from __future__ import annotations

import copy
import hashlib
import json
from uuid import uuid4

import msgspec
import pytest
from msgspec.structs import replace

from nodes.core.txn.messages import KeyRecord
from nodes.gateway.dispatch.idempotency import idempotency_key_of
from tests.support.rest import PATH, ApiClient, http_client
from txstore import JsonFloat
from txstore.client.exchange import MAX_VALUES
from txstore.errors import BadRequest, KeyReused
from txstore.protocol.json_numbers import parse_fraction
from txstore.protocol.requests import Statement

NUMBERS = ["1.234567890123456789", "1.10", "0.0000001", "-123456789012345678901234567890", "0.5", "7"]
DOCUMENT = f'{{"a": [{", ".join(NUMBERS)}], "b": {{"c": 2.50}}}}'


def digits(text):
    """Decodes JSON, with each number as its text."""
    return json.loads(text, parse_float=str, parse_int=str)


@pytest.fixture
def documents(client):
    client.execute("CREATE TABLE documents (id int PRIMARY KEY, doc jsonb, docs jsonb[], amount numeric)")
    yield client
    client.execute("DROP TABLE documents")


def test_rest_and_its_feeds(documents, web):
    with http_client(web.address, web.token) as http:
        position = http.get("/api/v1/changes/documents").json()["position"]

        def send(sql, params="[]", **headers):
            body = f'{{"timeout_ms": 60000, "statements": [{{"sql": "{sql}", "params": {params}}}]}}'
            response = http.post(PATH, content=body, headers={"Content-Type": "application/json", **headers})
            return response.status_code, digits(response.text)

        insert = "INSERT INTO documents VALUES (1, $1, $2, $3) RETURNING doc, docs, amount"
        params = f"[{DOCUMENT}, [{DOCUMENT}], {NUMBERS[0]}]"
        key = {"Idempotency-Key": str(uuid4())}
        for _ in ("first", "repeat"):
            (row,) = send(insert, params, **key)[1]["results"][0]["rows"]
            assert row == [digits(DOCUMENT), [digits(DOCUMENT)], NUMBERS[0]]
        assert send(insert, params.replace("789", "788"), **key)[1]["code"] == "key_reused"
        assert documents.query("SELECT doc::text FROM documents")[:] == [[DOCUMENT]]

        large = send("SELECT doc FROM documents, generate_series(1, 2000)")[1]["results"][0]["rows"]
        assert large == [[digits(DOCUMENT)]] * 2000
        assert send("SELECT $1::float8, $2::json", "[1.10, 1E2]")[1]["results"][0]["rows"] == [["1.1", "1E2"]]
        for type, number, sqlstate in (
            ("int", "1.10", "22P02"),
            ("text", "1.10", "22P02"),
            ("int8", NUMBERS[3], "22003"),
        ):
            assert send(f"SELECT $1::{type}", f"[{number}]")[1]["sqlstate"] == sqlstate
        assert ApiClient(web.address, web.token).request("POST", PATH, b'{"timeout_ms": 1.10}').status == 400

        path = f"/api/v1/changes/documents?after={position}"
        page = http.get(path)
        assert page.status_code == 200, page.text
        assert digits(page.text)["changes"][0]["after"]["doc"] == digits(DOCUMENT)
        with http.stream("GET", path, headers={"Accept": "text/event-stream"}) as stream:
            pages = (digits(line[6:]) for line in stream.iter_lines() if line.startswith("data: "))
            changes = (change for page in pages for change in page["changes"])
            next(changes)
            documents.execute("UPDATE documents SET id = id, amount = 0")
            assert next(changes)["after"]["doc"] == digits(DOCUMENT)


def test_the_python_client_writes_back_what_it_has_read(documents):
    position = documents.changes("documents").position
    documents.execute("INSERT INTO documents VALUES (1, $1::text::jsonb)", [DOCUMENT])
    ((read,),) = documents.query("SELECT doc FROM documents")
    assert read == json.loads(DOCUMENT)  # so a program can compute with them
    assert [str(number) for number in read["a"]] == NUMBERS
    (change,) = documents.changes("documents", after=position).changes
    documents.execute("INSERT INTO documents VALUES (2, $1), (3, $2)", [copy.deepcopy(read), change.after["doc"]])
    documents.load("documents", [{"id": 4, "doc": read}])
    with documents.transaction() as txn:
        txn.execute("INSERT INTO documents (id, doc, amount) VALUES (5, $1, $2)", [read, JsonFloat("1.10")])
    assert documents.query("SELECT doc::text, count(*), max(amount) FROM documents GROUP BY 1")[:] == [
        [DOCUMENT, 5, "1.10"]
    ]
    with pytest.raises(BadRequest, match="no column"):
        documents.query("SELECT $1::jsonb", [[msgspec.msgpack.Ext(1, b'1, "more"')]])


@pytest.mark.parametrize("number", [JsonFloat("1.10"), parse_fraction("1.10")])
def test_they_can_be_parameters_of_pages_and_of_large_requests(documents, number):
    insert = "INSERT INTO documents (id, doc) VALUES (1, $1), (2, $1), (3, $1) RETURNING length($2::text)"
    documents.execute(insert, [{"a": number}, "x" * MAX_VALUES])
    query = "SELECT id, doc ->> 'a' FROM documents WHERE doc = $1", [{"a": number}]
    rows = list(page := documents.page(*query, page_rows=1))
    while page.next:
        rows += (page := documents.page(*query, cursor=page.next, page_rows=1))
    assert sorted(rows) == [[id, "1.10"] for id in (1, 2, 3)]


@pytest.mark.parametrize("text", ["1.10", "1e2", "0.10000000000000001", "0.0000001", "1e-400"])
def test_a_key_that_was_stored_with_a_float_matches_the_same_request(text):
    sql = "INSERT INTO documents VALUES ($1, $2)"
    stored = msgspec.msgpack.encode(([(sql, [float(text), {"a": [float(text)]}], -1)], None))
    number = parse_fraction(text)
    key = idempotency_key_of(str(uuid4()), [Statement(sql, [number, {"a": [number]}])], None, 0)
    record = KeyRecord(bytes(16), 1, 1, hashlib.blake2b(stored, digest_size=16).digest())
    assert key.replay(record, 0).repeated
    assert isinstance(key.replay(replace(record, digest=bytes(16)), 0), KeyReused)


def test_a_new_key_tells_the_spellings_of_a_number_apart():
    id = str(uuid4())
    first, second = (
        idempotency_key_of(id, [Statement("SELECT $1::jsonb", [parse_fraction(text)])], None, 0)
        for text in ("1.10", "1.1")
    )
    record = KeyRecord(bytes(16), 1, 1, first.binding([], []).digest)
    assert first.replay(record, 0).repeated
    assert isinstance(second.replay(record, 0), KeyReused)
