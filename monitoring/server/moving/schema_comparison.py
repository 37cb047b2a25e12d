"""Compares the schemas of the source and the store (definitions.py), their locales and their settings.

Equal expressions may have different texts: each version of PostgreSQL prints them in its own way, and prints some
differently after it has read its own text. So if two texts differ, the store parses both, and the trees decide.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import takewhile
from typing import Any

from monitoring.server.moving import schema, settings
from monitoring.server.moving.access import TIMEOUT_S, mover_statement
from monitoring.server.moving.definitions import DATABASE, Definition, read_definitions
from monitoring.server.moving.roles import RolePlan, read_roles
from monitoring.server.moving.source import locks
from monitoring.server.moving.source.address import Connection, source_errors
from txstore.client import Cluster, Transaction
from txstore.client.pages import next_cursor, page_request
from txstore.errors import StoreError
from txstore.protocol import lexer
from txstore.protocol.requests import PAGE_ROWS, Request, Statement

SHOWN_CHARACTERS = 100  # of a property
_SHOWN_BEFORE = 30  # the characters before the first one that differs
_PARSES = 3  # a text no longer changes after so many rounds of parsing and printing
_VERSION_16 = 160000  # the first that stores the locale of ICU as a language tag
_VERSION_17 = 170000  # the first with the privilege MAINTAIN

_SYNONYMS = {"posix": "C", "c.utf8": "C.UTF-8", "c.utf-8": "C.UTF-8"}

_EXPRESSIONS = ("default", "condition", "check", "expressions")
_STATEMENTS = ("query", "SQL definition")
_TRIAL_SCHEMA = "schema_comparison_of_txstore_move"
_PARSED = f"""SELECT ev_action::text, rtrim(pg_get_viewdef(ev_class), ';')
    FROM pg_rewrite WHERE ev_class = to_regclass('{_TRIAL_SCHEMA}.trial')
    UNION ALL SELECT concat(proargdefaults, prosqlbody), pg_get_functiondef(oid)
    FROM pg_proc WHERE pronamespace = '{_TRIAL_SCHEMA}'::regnamespace"""
# These fields of a tree only say how it was spelled.
_SPELLING = re.compile(r":(?:location|stmt_location|stmt_len|list_start|list_end|funcformat|row_format) -?\d+")


class SchemaComparison:
    """Reads the source's schema through `conn` at once. `differences` can run later, in another thread."""

    def __init__(self, conn: Connection, cluster: Cluster, database: str) -> None:
        self._cluster = cluster
        self._database = database
        self._version = conn.info.server_version
        source_roles = read_roles(conn)
        self._roles = RolePlan(source_roles, database)
        self._mover = self._role(conn.info.user, is_source=True)
        self._users = [role.name for role in source_roles if role.may_log_in and self._roles.is_in_store(role.name)]
        # Printing a definition locks its tables until the rollback.
        with locks.brief_waits(conn), source_errors(), conn.transaction(force_rollback=True):
            self._behavior = settings.of_source(conn)
            self._at_source = read_definitions(conn.execute)

    def differences(self, ts: int) -> list[str]:
        """Compares the schema with the one that the store has at `ts`. Raises a StoreError."""

        def ask_store(sql: str) -> Iterator[list[Any]]:
            request = Request([self._statement(sql)], round(TIMEOUT_S * 1000), as_of=str(ts))
            cursor = ""
            while True:
                reply = self._cluster.submit(page_request(request, PAGE_ROWS, cursor))
                yield from reply.results[0].rows
                if not (cursor := next_cursor(request, reply)):
                    return

        at_source = self._comparable(self._at_source, is_source=True)
        in_store = self._comparable(read_definitions(ask_store), is_source=False)
        lonely = at_source.keys() ^ in_store.keys()
        behavior = settings.of_store(self._cluster, self._database)
        if _plain_locale(behavior.locale) == _plain_locale(self._behavior.locale):
            behavior.locale = self._behavior.locale
        lines = settings.differences(self._behavior, behavior, self._roles.name_of, self._users)
        for label, definition in sorted((in_store | at_source).items()):
            if label not in lonely:
                lines += [f"{label}: {text}" for text in self._compare(definition, in_store[label])]
            elif definition.parent not in lonely:
                lines.append(f"{label}: only {'the source' if label in at_source else 'the store'} has it")
        return lines

    def _statement(self, sql: str) -> Statement:
        return mover_statement(self._database, sql, search_path=(), checks_bodies=False)

    # -- what a move changes on purpose

    def _comparable(self, definitions: dict[str, Definition], is_source: bool) -> dict[str, Definition]:
        """Gives all roles the store's names, and leaves out what one side cannot have."""
        tools = {f"extension {name}" for name in schema.TOOL_EXTENSIONS}
        comparable = {}
        for label, definition in definitions.items():
            properties = dict(definition.properties)
            if "owner" in properties:
                properties["owner"] = self._role(properties["owner"], is_source)
            if "privileges" in properties:
                # The guide advises to drop the mover's role in the store, or at least these privileges.
                ignored = self._mover if label == DATABASE and properties["owner"] != self._mover else None
                properties["privileges"] = set(self._privileges(properties["privileges"] or [], is_source, ignored))
            if self._version < _VERSION_16:
                properties.pop("language tag", None)
            if label not in tools:
                comparable[label] = definition._replace(properties=properties)
        return comparable

    def _role(self, name: str, is_source: bool) -> str:
        """All superusers count as one, since the store gives their objects to its built-in role."""
        if is_source:
            return self._roles.name_of(name) or name
        return self._roles.admin if name in self._roles.store_superusers else name

    def _privileges(self, grants: list[list[Any]], is_source: bool, ignored: str | None) -> Iterator[str]:
        for grantee, privilege, is_grantable, *default in grants:
            name = self._role(grantee, is_source)
            is_predefined = grantee.startswith("pg_")  # the store lacks most of these
            is_left_out = (is_predefined or name == self._mover) and is_source and not self._roles.is_in_store(grantee)
            if is_left_out or name in (self._roles.admin, ignored):
                continue
            if privilege == "MAINTAIN" and self._version < _VERSION_17:
                continue
            objects = f" on {default[1]} of {self._role(default[0], is_source)}" if default else ""
            yield f"{privilege}{objects} to {name or 'PUBLIC'}{' with grant option' if is_grantable else ''}"

    # -- one object

    def _compare(self, at_source: Definition, in_store: Definition) -> Iterator[str]:
        for name, ours in at_source.properties.items():
            theirs = in_store.properties.get(name)
            if ours == theirs:
                continue
            if name == "privileges":
                for side, extra in (("the source", ours - theirs), ("the store", theirs - ours)):
                    if extra:
                        yield f"only {side} grants {', '.join(sorted(extra))}"
            elif values := self._unequal_values(name, [ours, theirs], in_store.scope):
                shown = _excerpts(*map(_text, values))
                yield f"{name} is {shown[0]} at the source and {shown[1]} in the store"

    def _unequal_values(self, name: str, values: list[Any], scope: str) -> list[Any]:
        """Returns the two values of a property in the form to show, or nothing if they mean the same."""
        if name not in (*_EXPRESSIONS, *_STATEMENTS) or None in values:
            return values
        texts = values
        if name in _EXPRESSIONS:
            tables = f" FROM {scope}" if scope else ""
            texts = [f"SELECT ROW({expression}) IS NULL AS trial{tables}" for expression in values]
        try:
            with self._cluster.transaction(TIMEOUT_S) as txn:
                txn.submit([self._statement(f"CREATE SCHEMA {_TRIAL_SCHEMA}")])
                txn.savepoint("empty")
                for _ in range(_PARSES):
                    parsed = [self._parse(txn, text) for text in texts]
                    texts = [printed for _, printed in parsed]
                    if len({tree for tree, _ in parsed}) == 1:
                        txn.rollback()
                        return []
                txn.rollback()
        except StoreError as error:
            if not schema.is_refusal(error):
                raise
            return values  # a text needs something that the store lacks
        return texts if name == "query" else values

    def _parse(self, txn: Transaction, text: str) -> tuple[str, str]:
        """Returns the tree of a query or of a function's definition, and the text that the store prints for it."""
        if text.startswith("CREATE OR REPLACE "):
            own_schema = lexer.tokenize(text)[4]
            creation = text[: own_schema.start] + _TRIAL_SCHEMA + text[own_schema.end :]
        else:
            creation = f"CREATE VIEW {_TRIAL_SCHEMA}.trial AS {text}"
        txn.submit([self._statement(creation)])
        ((tree, printed),) = txn.submit([self._statement(_PARSED)])[0].rows
        txn.rollback_to("empty")
        return _SPELLING.sub("", str(tree)), str(printed)


def _plain_locale(locale: dict[str, str]) -> dict[str, str]:
    """Gives one form to the locales that sort by code points, since a move of 0.5.0 has the built-in ones."""
    names = {option: _SYNONYMS.get(name.lower(), name) for option, name in locale.items()}
    if names["locale_provider"] == "builtin":
        return {"characters": names["builtin_locale"]}
    if names["locale_provider"] == "libc" and names["lc_collate"] in ("C", "C.UTF-8"):
        return {"characters": names["lc_ctype"]}
    return locale


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return f"({', '.join(value)})"
    return "none" if value is None else " ".join(str(value).split())


def _excerpts(*texts: str) -> list[str]:
    """Shortens long texts to the place where they begin to differ."""
    is_long = max(map(len, texts)) > SHOWN_CHARACTERS
    shared = sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(*texts, strict=False)))
    start = max(0, shared - _SHOWN_BEFORE) if is_long else 0
    end = start + SHOWN_CHARACTERS
    return [f"{'…' if start else ''}{text[start:end]}{'…' if len(text) > end else ''}" for text in texts]
