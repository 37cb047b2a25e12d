"""Tests parameter styles, type inference, and which values are accepted."""

from __future__ import annotations

from itertools import product

import pytest

from nodes.sql.values import arrays
from nodes.sql.values.text_format import reader
from txstore.protocol.requests import DEFAULT_TIMES, Request, Statement


@pytest.mark.parametrize(
    ("sql", "params"),
    [
        ("SELECT owner FROM accounts WHERE id = $1 AND balance >= $2", [3, 100]),
        ("SELECT owner FROM accounts WHERE balance >= $2 AND id = $1", [3, 100]),
        ("SELECT owner FROM accounts WHERE id = ? AND balance >= ?", [3, 100]),
        ("SELECT owner FROM accounts WHERE id=:id AND balance>=:least", {"id": 3, "least": 100}),
        ("SELECT owner FROM accounts WHERE id = $1 AND '$2 ? :x' <> owner -- $3", [3]),
        ("SELECT owner FROM accounts WHERE id = $1::bigint", ["3"]),
        ("SELECT owner FROM accounts WHERE id = $1 AND '{\"a\": 1}'::jsonb ? 'a'", [3]),
        ("SELECT owner FROM accounts WHERE id = ANY ((ARRAY[:id::int, 4])[1:1])", {"id": 3}),
    ],
)
def test_all_three_parameter_styles_work(bank, sql, params):
    assert bank.execute(sql, params).rows == [["owner 3"]]


def test_a_parameter_may_be_used_in_several_places(bank):
    sql = "UPDATE accounts SET balance = balance - :x WHERE id = 1 AND balance >= :x RETURNING balance"
    assert bank.execute(sql, {"x": 30}).rows == [[70]]


WRONG = [
    ("SELECT 1 WHERE 1 = $1 AND 2 = ?", [1, 2], "42601"),
    ("SELECT $1::date", ["2024-02-30"], "22P02"),
    ("SELECT $1::int[]", [["x"]], "22P02"),
    ("SELECT $1::interval", [1], "22P02"),
    ("SELECT id FROM accounts WHERE id = $1", [], "42P02"),
    ("SELECT id FROM accounts WHERE id = :id", {"other": 1}, "42P02"),
    ("SELECT id FROM accounts WHERE id = :id", {}, "42601"),
    ("SELECT id FROM accounts WHERE id = :id", [1], "42601"),
    ("SELECT id FROM accounts WHERE id = $1", {"id": 1}, "42P02"),
    ("SELECT id FROM accounts WHERE id = $1", [1, 2], "08P01"),
    ("SELECT id FROM accounts WHERE id = $2", [1, 2], "42P18"),
    ("SELECT $1 IS NULL AND $1 = 1", [1], "42P08"),
    ("SELECT id FROM accounts WHERE id = $0", [1], "42P02"),
    ("SELECT id FROM accounts WHERE id = $1", [True], "22P02"),
    ("SELECT id FROM accounts WHERE id = $1", [1.0], "22P02"),
    ("SELECT id FROM accounts WHERE id = $1", ["x"], "22P02"),
    ("SELECT id FROM accounts WHERE id = $1", [[1]], "22P02"),
    ("SELECT id FROM accounts WHERE id = $1", [2**63], "22003"),
    ("SELECT id FROM accounts WHERE id = $1", [str(2**63)], "22003"),
    ("SELECT 1 + $1", [2**31], "22003"),
    ("SELECT id FROM accounts WHERE owner = $1", [1], "22P02"),
    ("SELECT id FROM accounts WHERE owner = $1", ["a\0b"], "22021"),
    ("SELECT id FROM accounts WHERE open = $1", [1], "22P02"),
    ("SELECT id FROM accounts WHERE open = $1", ["true"], "22P02"),
    ("SELECT id FROM accounts WHERE owner = 'a\0b'", [], "22021"),
    ("SELECT id FROM accounts LIMIT $1", [-1], "2201W"),
    ("SELECT id FROM accounts OFFSET $1", [-1], "2201X"),
    ("CREATE TABLE u (a INT PRIMARY KEY, CHECK (a > $1))", [1], "08P01"),
]


def test_wrong_parameters_are_refused(bank):
    assert [(sql, params, bank.query(sql, params).error) for sql, params, _ in WRONG] == WRONG


@pytest.mark.parametrize("value", [None, 5, "5", " -5 ", str(2**63 - 1)])
def test_integers_may_come_as_decimal_text(store, value):
    expected = None if value is None else int(value)
    assert store.execute("SELECT $1::bigint", [value]).rows == [[expected]]


def test_context_gives_a_parameter_its_type(bank):
    result = bank.execute("SELECT $1 + balance, $2 || owner, $3 AND open, $4 FROM accounts", [None] * 4)
    assert [column.type for column in result.columns] == ["BIGINT", "TEXT", "BOOLEAN", "TEXT"]


@pytest.mark.parametrize(("sql", "params"), [("SELECT $1::bytea", ["cGV0"]), ("SELECT :y::bytea", {"y": "cGV0"})])
def test_only_json_requests_may_pass_bytes_as_text(store, sql, params):
    assert "takes bytes, not a text" in store.query(sql, params).message
    assert store.client.submit(Request([Statement(sql, params, from_json=True)])).results[0].rows == [[b"pet"]]
    assert store.execute(sql, [b"pet"] if isinstance(params, list) else {"y": b"pet"}).rows == [[b"pet"]]


def test_a_plain_array_has_the_same_elements_for_both_parsers():
    items = ["NULL", '"NULL"', "a", "NULLS", '""', '"a,b"', '"{ }"', r'"\""', r'"\\"', r'"\\\","']
    for count in range(4):
        for chosen in product(items, repeat=count):
            text = "{" + ",".join(chosen) + "}"
            assert arrays.is_plain(text)
            assert arrays.elements(text) == arrays.parse(text, str)


def test_an_array_with_an_invalid_element_is_left_to_postgresql():
    read = reader("SMALLINT[]", DEFAULT_TIMES)
    assert read("{9999,NULL,32767,-1,9999}") == [9999, None, 32767, -1, 9999]
    assert read("{1,32768}") == "{1,32768}"
