"""Computes the foldings that need ICU or the C library (nodes/sql/values/collations.py), and checks locales.

A *folding* maps the texts that count as equal to one key, which indexes and searches can compare
(docs/architecture/sql.md#values).

This module has a connection of its own. A worker needs keys also while its main connection is busy with a statement,
and when it runs a shard's SQL in SQLite.
"""

from __future__ import annotations

from contextlib import closing, suppress
from functools import cache, lru_cache
from pathlib import Path

from nodes.postgres.client.connection import COLLATIONS_DATABASE, PostgresConnection, PostgresLost
from nodes.postgres.client.temp_files import space
from nodes.sql.schema import Locale
from nodes.sql.values.collations import Collation
from txstore.errors import BadRequest
from txstore.protocol.quoting import quote_literal

MAX_CACHED_LENGTH = 200  # the keys of longer texts are not cached
# No function of PostgreSQL returns ICU's sort key, but `hashtextextended` hashes that key. Three seeds give 192 bits.
_HASHES = " || ".join([f"int8send(hashtextextended({{0}}, {seed}))" for seed in (1, 2, 3)])


def _create_sql(name: str, collation: Collation) -> str:
    options = {"provider": collation.provider, "lc_ctype": collation.ctype, "rules": collation.rules}
    listed = [f"{option} = {quote_literal(value)}" for option, value in options.items() if value]
    listed.append(f"{'lc_collate' if collation.ctype else 'locale'} = {quote_literal(collation.locale)}")
    return f"CREATE COLLATION {name} ({', '.join(listed)}, deterministic = {collation.is_deterministic})"


def check_locale(locale: Locale) -> None:
    """Raises PostgreSQL's error unless this node can have a database with the locale."""
    script = [_create_sql("pg_temp.libc", Collation("libc", locale.lc_collate, locale.lc_ctype))]
    if name := locale.builtin_locale or locale.icu_locale:
        script.append(_create_sql("pg_temp.own", Collation(locale.locale_provider, name, rules=locale.icu_rules)))
    with closing(PostgresConnection(space.root, COLLATIONS_DATABASE)) as connection:
        connection.run("; ".join(script))


class _Folder:
    """Has PostgreSQL fold texts. It creates each collation in the temporary schema of its session."""

    def __init__(self, socket_dir: Path) -> None:
        self._connection = PostgresConnection(socket_dir, COLLATIONS_DATABASE)
        self._queries: dict[Collation, str] = {}

    def fold(self, collation: Collation, text: str) -> str:
        """Returns the text in lower case for a deterministic collation, and otherwise a hash of its sort key."""
        if collation not in self._queries:
            value = f"$1::text COLLATE {self._create(collation)}"
            key = f"lower({value})" if collation.is_deterministic else f"encode({_HASHES.format(value)}, 'base64')"
            self._queries[collation] = f"SELECT {key}"
        rows, _ = self._connection.execute(self._queries[collation], [text])
        return (rows[0][0] or b"").decode()

    def _create(self, collation: Collation) -> str:
        """Creates the collation, and returns its name. Raises BadRequest if this node's version of it is not the
        required one.
        """
        name = f"pg_temp.c{len(self._queries)}"
        create = _create_sql(name, collation)
        ((version,),) = self._connection.rows(f"{create}; SELECT pg_collation_actual_version('{name}'::regcollation)")
        if collation.version not in ("", version):
            self._connection.run(f"DROP COLLATION {name}")
            raise BadRequest(
                f"an index or a search needs version {collation.version} of the collation {collation.locale}, but a"
                f" node's PostgreSQL has {version}; the statement had no effect. Give all nodes the same ICU. If that"
                " is a new one, drop the indexes and keys over this collation, and create them again",
                sqlstate="55000",
            )
        return name


_folder = cache(_Folder)


def _fold(collation: Collation, text: str) -> str:
    """Folds a text, and tries once more with a new connection if the server has been restarted."""
    with suppress(PostgresLost):
        return _folder(space.root).fold(collation, text)
    _folder.cache_clear()
    return _folder(space.root).fold(collation, text)


_fold_cached = lru_cache(maxsize=4_096)(_fold)


def fold(collation: Collation, text: str) -> str:
    """Returns the key by which a text is compared under this collation. Raises BadRequest like `_Folder._create`."""
    return (_fold_cached if len(text) <= MAX_CACHED_LENGTH else _fold)(collation, text)
