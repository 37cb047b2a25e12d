"""Checks the statements that a program passes, and wraps the rows that it gets back."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, overload

from txstore.errors import BadRequest
from txstore.protocol.codec import Codec
from txstore.protocol.frames import FrameError
from txstore.protocol.requests import VALUE_TYPES, Result, Statement, Value, are_values

Params = Sequence[Value] | dict[str, Value]
StatementTuples = Sequence[tuple[str, Params] | tuple[str, Params, int]]
"""Each step is a statement, its parameters, and optionally its expected row count."""
_TUPLE_FORM = "(sql, params) or (sql, params, expect_rows)"

_codec: Codec[Any] = Codec(Any)


class Rows(Sequence[list[Value]]):
    """The result of a query: a sequence of rows, each a list of values in the order of `columns`.

    - `columns` has the names of the columns.
    - `result` is the whole `Result`, which also has the columns' types and the `notices`.
    - `session_token` lets a later read see everything that this one saw. Inside an interactive transaction it is 0,
      because only the commit returns a token.
    - `next` is the cursor of the following page, if these rows are a page and not the last. Otherwise it is `""`.
    """

    def __init__(self, result: Result, session_token: int = 0, next: str = "") -> None:
        self.columns = [column.name for column in result.columns]
        self.result = result
        self.session_token = session_token
        self.next = next

    def __iter__(self) -> Iterator[list[Value]]:
        return iter(self.result.rows)

    def __len__(self) -> int:
        return len(self.result.rows)

    @overload
    def __getitem__(self, index: int) -> list[Value]: ...

    @overload
    def __getitem__(self, index: slice) -> list[list[Value]]: ...

    def __getitem__(self, index: int | slice) -> list[Value] | list[list[Value]]:
        return self.result.rows[index]

    def __repr__(self) -> str:
        return f"Rows({self.columns}, {self.result.rows})"


def statement(sql: str, params: Params, expect_rows: int = -1) -> Statement:
    """Builds a Statement. Raises BadRequest if an argument or a parameter has the wrong type."""
    if not isinstance(sql, str):
        raise BadRequest(f"a statement is a text, not {_type_name(sql)}")
    if isinstance(params, str | bytes) or not isinstance(params, Iterable):  # a string would split into characters
        raise BadRequest(f"parameters are a list or a dict, not {_type_name(params)}: put it in a list")
    if type(expect_rows) is not int:  # nodes reject a bool here
        raise BadRequest(f"expect_rows is a number, not {_type_name(expect_rows)}")
    if isinstance(params, dict):
        if not all(isinstance(name, str) for name in params):
            raise BadRequest("the names of parameters are texts")
        _check_values(params.values(), params)
        return Statement(sql, dict(params), expect_rows)
    values = list(params)
    _check_values(values, range(1, len(values) + 1))
    return Statement(sql, values, expect_rows)


def build_statements(steps: StatementTuples, expect_rows: int) -> list[Statement]:
    """Builds Statements, with `expect_rows` as the default for each. Raises BadRequest for malformed steps."""
    if not isinstance(steps, Iterable):
        raise BadRequest(f"statements are a list, each of them {_TUPLE_FORM}, not {_type_name(steps)}")
    return [_from_tuple(index, step, expect_rows) for index, step in enumerate(steps)]


def _from_tuple(index: int, step: Any, expect_rows: int) -> Statement:
    if not isinstance(step, tuple | list):
        raise BadRequest(f"each statement is {_TUPLE_FORM}, not {_type_name(step)}", statement=index)
    if len(step) not in (2, 3):
        raise BadRequest(f"each statement is {_TUPLE_FORM}, not a {_type_name(step)} of {len(step)}", statement=index)
    try:
        return statement(step[0], step[1], step[2] if len(step) == 3 else expect_rows)
    except BadRequest as error:
        error.info.statement = index
        raise


def _check_values(values: Collection[Any], names: Iterable[Any]) -> None:
    """Raises BadRequest for a parameter that no column can hold. `names` has the parameters' names or numbers."""
    if VALUE_TYPES.issuperset(map(type, values)):
        return
    for name, value in zip(names, values, strict=True):
        if type(value) not in VALUE_TYPES and not _is_encodable(value):
            message = f"parameter {name} has an unsupported type: no column holds a {_type_name(value)}"
            raise BadRequest(message, sqlstate="22P02")


def _is_encodable(value: object) -> bool:
    """Returns whether a node would receive the value as one of a supported type. A UUID, a date or a Decimal arrives as
    text.
    """
    try:
        return are_values([_codec.decode(_codec.encode(value))])
    except TypeError, ValueError, OverflowError, RecursionError, FrameError:
        return False


def _type_name(value: object) -> str:
    return type(value).__name__
