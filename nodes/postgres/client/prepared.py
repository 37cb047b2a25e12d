"""Describes the commands of a pipeline, and remembers which of them a session of PostgreSQL has prepared.

connection.py sends them. A *pipeline* is a series of commands that are sent without waiting for their results
(https://www.postgresql.org/docs/18/libpq-pipeline-mode.html). It can have neither a script nor a COPY.
"""

from __future__ import annotations

import itertools
import re
import secrets
from collections import OrderedDict
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from txstore.protocol import lexer
from txstore.protocol.quoting import quote_literal

MAX_PREPARED = 400  # statements of one session; a small one takes about 20 kB there, and a wide join 500 kB
_PARAMETER = re.compile(r"\$(\d+)")


class Command(NamedTuple):
    """Holds one statement, and the texts of its parameters.

    Commands with the same `sql` and `scope` share a prepared statement. So the scope of a client's text must stand for
    its role and its settings, because PostgreSQL applies some of these only when it analyses the text. With the scope
    None, the statement is analysed and planned anew. If it `is_described`, it is only analysed. If it
    `flushes`, PostgreSQL sends the results so far before it goes on.
    """

    sql: str
    params: tuple[str | None, ...] = ()
    scope: int | None = 0
    is_described: bool = False
    flushes: bool = False


@lru_cache(maxsize=256)
def commands_of(script: str) -> tuple[Command, ...]:
    """Returns the statements of our own script."""
    return tuple([Command(script[tokens[0].start : tokens[-1].end]) for tokens in lexer.split_statements(script)])


def script_of(commands: Iterable[Command]) -> str:
    """Returns our own commands as a script. Those with parameters may have no other dollar signs."""
    return "; ".join([_with_literals(command) if command.params else command.sql for command in commands])


def _with_literals(command: Command) -> str:
    literals = ["NULL" if value is None else quote_literal(value) for value in command.params]
    return _PARAMETER.sub(lambda number: literals[int(number[1]) - 1], command.sql)


class PreparedStatements:
    """Names the prepared statements of one session, and drops the least recently used beyond MAX_PREPARED.

    The session must close those in `dropped`. The names are secret, so that no user's code can execute or explain the
    text of another role.
    """

    def __init__(self) -> None:
        self.dropped: list[bytes] = []
        self._names: OrderedDict[tuple[str, int | None], bytes] = OrderedDict()  # by text and scope
        self._prefix = secrets.token_hex(12)
        self._numbers = itertools.count()

    def name_of(self, command: Command) -> bytes | None:
        """Returns the name of the command's statement, or None if it is not prepared."""
        key = command.sql, command.scope
        if (name := self._names.get(key)) is not None:
            self._names.move_to_end(key)
        return name

    def add(self, command: Command) -> bytes:
        """Returns the name under which the session must prepare the command's statement."""
        name = self._names[command.sql, command.scope] = f"{self._prefix}_{next(self._numbers)}".encode()
        if len(self._names) > MAX_PREPARED:
            self.dropped.append(self._names.popitem(last=False)[1])
        return name

    def drop(self, commands: Iterable[Command]) -> None:
        for command in commands:
            if (name := self._names.pop((command.sql, command.scope), None)) is not None:
                self.dropped.append(name)

    def drop_all(self) -> None:
        self.dropped += self._names.values()
        self._names.clear()
