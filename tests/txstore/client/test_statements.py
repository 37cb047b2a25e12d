"""The client refuses a malformed statement before it contacts a node, and says what it got and what it expects."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from tests.support.samples import nested
from tests.txstore.client.fake_node import FakeNode
from txstore.client import Cluster
from txstore.client.statements import statement
from txstore.errors import BadRequest
from txstore.protocol.requests import MAX_DEPTH, Request, Statement

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Cluster]
FORM = r"\(sql, params\) or \(sql, params, expect_rows\), not "


@pytest.mark.parametrize(
    ("statements", "message"),
    [
        (["SELECT 1", "SELECT 2"], FORM + "str"),
        ([("SELECT 1", []), ("SELECT 2",)], FORM + "a tuple of 1"),
        ([("SELECT 1", [], 1, 1)], FORM + "a tuple of 4"),
        ("SELECT 1", FORM + "str"),
        (1, FORM + "int"),
        ([("SELECT $1", 1)], "parameters are a list or a dict, not int: put it in a list"),
        ([(["SELECT 1"], [])], "a statement is a text, not list"),
        ([("SELECT 1", [], None)], "expect_rows is a number, not NoneType"),
        ([("SELECT 1", [], True)], "expect_rows is a number, not bool"),
        ([("SELECT :a", {1: 2})], "the names of parameters are texts"),
    ],
)
def test_a_malformed_list_of_statements_is_refused(
    node: MakeNode, client: MakeClient, statements: Any, message: str
) -> None:
    n1 = node(1)
    with pytest.raises(BadRequest, match=message):
        client(n1).execute_many(statements)
    assert n1.connections == 0


@pytest.mark.parametrize("params", [1, None, 1.5])
def test_parameters_that_are_not_a_list_are_refused(node: MakeNode, client: MakeClient, params: Any) -> None:
    n1 = node(1)
    with pytest.raises(BadRequest, match=f"not {type(params).__name__}: put it in a list"):
        client(n1).query("SELECT $1", params)
    assert n1.connections == 0


@pytest.mark.parametrize("second", ["SELECT 2", ("SELECT $1", 2), ("SELECT $1", [{2: 2}])])
def test_the_error_gives_the_index_of_the_malformed_statement(node: MakeNode, client: MakeClient, second: Any) -> None:
    with pytest.raises(BadRequest) as refused:
        client(node(1)).execute_many([("SELECT 1", []), second])
    assert refused.value.info.statement == 1


@pytest.mark.parametrize(
    "value", [{1: 2}, [object()], nested(MAX_DEPTH), nested(982), nested(10_000), object()], ids=type
)
def test_a_parameter_of_an_unsupported_type_is_refused(node: MakeNode, client: MakeClient, value: Any) -> None:
    n1 = node(1)
    for params, name in (([1, value], "2"), ({"b": value}, "b")):
        with pytest.raises(
            BadRequest, match=f"parameter {name} has an unsupported type: .* a {type(value).__name__}"
        ) as refused:
            client(n1).execute("SELECT $2::text", params, idempotency_key=UUID(int=1))
        assert refused.value.info.sqlstate == "22P02"
    assert n1.connections == 0


class StrSubclass(str):
    """A subclass of str, like Django's SafeString."""


def test_types_that_are_sent_as_text_or_bytes_are_accepted() -> None:
    values = [
        UUID(int=1),
        Decimal("1.5"),
        date(2026, 1, 1),
        StrSubclass("x"),
        bytearray(b"x"),
        datetime.now(UTC),
        None,
        True,
    ]
    assert statement("SELECT 1", values).params == values


def test_arrays_and_json_are_accepted() -> None:
    values = [[1], (1,), {"a": [UUID(int=1), {"b": None}]}, nested(MAX_DEPTH - 1)]
    assert statement("SELECT 1", values).params == values


def test_a_request_that_cannot_be_encoded_is_refused(node: MakeNode, client: MakeClient) -> None:
    endless: list[object] = []
    endless.append(endless)  # the depth at which encoding fails depends on the version of Python
    for value in (object(), endless):
        with pytest.raises(BadRequest, match="cannot be sent"):
            client(node(1)).submit(Request([Statement("SELECT $1", [value])]))
