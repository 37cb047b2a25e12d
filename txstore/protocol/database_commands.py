"""Parses the statements about databases: CREATE, ALTER, DROP and COMMENT ON DATABASE, and ALTER ROLE … IN DATABASE.

The embedded PostgreSQL tries out other schema changes. It cannot try these, because they have no rollback, and because
its databases are not those of the store.

This module also reads the value of `search_path`, and has the rules of SET that ALTER DATABASE … SET shares with
sessions.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import islice

from txstore.errors import BadRequest, NotSupported
from txstore.protocol import lexer
from txstore.protocol.quoting import quote, quote_literal


class DatabaseAction(StrEnum):
    """The change that a DatabaseCommand makes to its database."""

    CREATE = "create"
    DROP = "drop"
    ALTER = "alter"
    RENAME = "rename"
    SET = "set"
    COMMENT = "comment"


# Only the mover may give CREATE or ALTER DATABASE these options (monitoring/server/moving/access.py).
ACCESS_OPTION = "txstore_access"
MOVE_OPTION = "txstore_move"
SOURCE_OPTION = "txstore_source"

_HEAD = re.compile(r"((create|drop|alter|comment on) database|alter (role|user) .+ in database)( |$)", re.S)
# In SET and SHOW, these phrases stand for the names of settings.
SETTING_ALIASES = {
    "time zone": "timezone", "transaction isolation level": "transaction_isolation", "names": "client_encoding",
    "session authorization": "session_authorization", "authorization": "session_authorization",
    "schema": "search_path", "xml option": "xmloption",
}  # fmt: skip
# This matches one name in a search path, with or without quotes, and the comma after it.
_PATH_ITEM = re.compile(r'\s*+("(?:[^"]|"")*+"|[^\s,"][^\s,]*+)\s*+(?:,(?!\s*$)|$)')


@dataclass
class DatabaseCommand:
    """A parsed statement about the database `name`.

    `options` are those of CREATE, ALTER or DROP. `value` is the new name for RENAME, the text for COMMENT, or the value
    of the `setting` for SET. A value of None resets the setting, or all settings if that is "". With a `role`,
    SET concerns only the sessions of that role.
    """

    action: DatabaseAction
    name: str
    options: dict[str, str] = field(default_factory=dict)
    setting: str = ""
    value: str | None = None
    role: str = ""


def is_database_command(sql: str) -> bool:
    return _HEAD.match(" ".join([token.text for token in islice(lexer.scan(sql), 5)])) is not None


def parse(sql: str) -> DatabaseCommand:
    """Parses the first statement of the text, which must be about a database. Raises BadRequest or NotSupported."""
    parser = _Parser(sql)
    command = parser.command()
    parser.end()
    return command


def set_locale_sql(is_unicode: bool) -> str:
    """Returns the statement that gives the empty database txstore the locale C.UTF-8 if it `is_unicode`, and otherwise
    C.

    The statement must be sent with `Statement.is_restore`.
    """
    return f"ALTER DATABASE txstore UNICODE {is_unicode}"


def setting_text(name: str, values: list[str]) -> str:
    """Returns the text that the setting `name` gets if SET has this list of values."""
    if name == "search_path":
        # A name that is not a plain identifier in lower case needs quotes.
        values = [schema if re.fullmatch("[a-z_][a-z0-9_]*", schema) else quote(schema) for schema in values]
    return ", ".join(values)


def setting_clause(name: str, text: str) -> str:
    """Returns the SET clause of ALTER DATABASE that gives the setting `name` this text."""
    values = (schemas_in(text) or [""]) if name == "search_path" else [text]
    return f"SET {quote(name)} TO {', '.join(map(quote_literal, values))}"


def schemas_in(search_path: str) -> list[str]:
    """Returns the names in a search path, without their quotes.

    Raises ValueError unless the text is a list of names.
    """
    if not re.fullmatch(rf"(?:{_PATH_ITEM.pattern})*+\s*", search_path):
        raise ValueError(search_path)
    return [lexer.name(item) for item in _PATH_ITEM.findall(search_path) if item != '""']


def resolve_search_path(search_path: str, role: str) -> tuple[str, ...]:
    """Returns each schema of the path once, with the role's name in place of "$user"."""
    return tuple(dict.fromkeys([role if name == "$user" else name for name in schemas_in(search_path)]))


class _Parser:
    """Reads one statement about a database, and removes each token that it has read."""

    def __init__(self, sql: str) -> None:
        self._sql = sql
        self._tokens = lexer.split_statements(sql)[0][::-1]  # the next one is last

    def command(self) -> DatabaseCommand:
        if self._take("create database"):
            return DatabaseCommand(DatabaseAction.CREATE, self._name(), self._options())
        if self._take("drop database"):
            return self._drop()
        if self._take("comment on database"):
            name = self._name()
            self._expect("is")
            return DatabaseCommand(DatabaseAction.COMMENT, name, value="" if self._take("null") else self._value())
        if self._take("alter role", "alter user"):
            role = self._name()
            self._expect("in database")
            command = self._alter(self._name())
            if command.action != DatabaseAction.SET:
                raise self._syntax_error()
            return replace(command, role=role)
        self._expect("alter database")
        return self._alter(self._name())

    def end(self) -> None:
        if self._tokens:
            raise self._syntax_error()

    def _drop(self) -> DatabaseCommand:
        if_exists = self._take("if exists")
        name = self._name()
        force = self._take("with ( force )", "( force )")
        return DatabaseCommand(DatabaseAction.DROP, name, {"if exists": if_exists, "force": force})

    def _alter(self, name: str) -> DatabaseCommand:
        """Reads what follows ALTER DATABASE `name`."""
        if self._take("rename to"):
            return DatabaseCommand(DatabaseAction.RENAME, name, value=self._name())
        if option := self._take("owner to", "set tablespace"):
            return DatabaseCommand(
                DatabaseAction.ALTER, name, {"owner" if option == "owner to" else "tablespace": self._name()}
            )
        if self._take("refresh collation version"):
            raise NotSupported("ALTER DATABASE … REFRESH COLLATION VERSION")
        if self._take("reset"):
            return DatabaseCommand(DatabaseAction.SET, name, setting="" if self._take("all") else self._setting())
        if not self._take("set"):
            return DatabaseCommand(DatabaseAction.ALTER, name, self._options())
        setting = self._setting()
        values = list[str]()
        if self._take("from current"):
            raise NotSupported("ALTER DATABASE … SET … FROM CURRENT: write the value")
        self._take("to", "=")
        if self._take("default") or (setting == "timezone" and self._take("local")):
            return DatabaseCommand(DatabaseAction.SET, name, setting=setting)
        while not values or self._take(","):
            values.append(self._value())
        return DatabaseCommand(DatabaseAction.SET, name, setting=setting, value=setting_text(setting, values))

    def _setting(self) -> str:
        name = SETTING_ALIASES.get(self._take(*SETTING_ALIASES)) or self._name()
        while self._take("."):
            name += f".{self._name()}"
        return name.lower()

    def _options(self) -> dict[str, str]:
        """Reads options such as `OWNER = name`. One with the value DEFAULT is left out."""
        options: dict[str, str] = {}
        self._take("with")
        while self._tokens:
            option = "connection_limit" if self._take("connection limit") else self._name()
            if option in options:
                raise BadRequest("conflicting or redundant options", sqlstate="42601")
            self._take("=")
            if not self._take("default"):
                options[option] = self._value()
        return options

    def _value(self) -> str:
        """Reads a number, a plain string or a name."""
        text = self._peek()
        if text in ("-", "+") or lexer.is_number(text):
            return self._take("-", "+").strip("+") + self._next()
        if re.fullmatch(r"'.*'|[eE]'[^\\]*'", text, re.S):
            return self._next().partition("'")[2][:-1].replace("''", "'")
        if text.startswith(("e'", "E'", "$")):
            raise NotSupported("escapes and dollar quotes in a statement about a database: write a plain string")
        return self._name()

    def _name(self) -> str:
        if not re.fullmatch(r'[^\W\d][\w$]*|".+"', self._peek(), re.S):
            raise self._syntax_error()
        return lexer.name(self._next())

    def _peek(self) -> str:
        return self._tokens[-1].text if self._tokens else ""

    def _next(self) -> str:
        if not self._tokens:
            raise self._syntax_error()
        return self._tokens.pop().text

    def _take(self, *phrases: str) -> str:
        """Skips and returns the first of these phrases that comes next, or returns ""."""
        for phrase in phrases:
            keywords = phrase.split()[::-1]
            if [token.text for token in self._tokens[-len(keywords) :]] == keywords:
                del self._tokens[-len(keywords) :]
                return phrase
        return ""

    def _expect(self, phrase: str) -> None:
        if not self._take(phrase):
            raise self._syntax_error()

    def _syntax_error(self) -> BadRequest:
        where = f'at or near "{self._peek():.80}"' if self._tokens else "at end of input"
        position = (self._tokens[-1].start if self._tokens else len(self._sql)) + 1
        return BadRequest(f"syntax error {where}", sqlstate="42601", detail={"position": position})
