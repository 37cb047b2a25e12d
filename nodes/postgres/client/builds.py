"""Describes a node's build of PostgreSQL, and explains the errors that come from what it lacks."""

from __future__ import annotations

import re

from txstore.errors import NotSupported, StoreError

# Lists what must be the same on all nodes, as (name, value): the extensions, and the versions of ICU and the C library.
# For ICU it asks the Swedish collation, because the version of a language's own rules also covers ICU's locale data.
BUILD_SQL = """SELECT 'extensions', string_agg(name, ' ' ORDER BY name) FROM pg_available_extensions
UNION ALL SELECT name, coalesce((SELECT pg_collation_actual_version(oid) FROM pg_collation
    WHERE collprovider::text = code AND oid < 16384 AND collversion IS NOT NULL
    ORDER BY collname <> 'sv-x-icu' LIMIT 1), 'none')
FROM (VALUES ('icu', 'i'), ('libc', 'c')) AS providers (name, code)"""

# The store supports these extensions, which only compute: they keep no state, and run no SQL.
EXTENSIONS = frozenset((
    "bloom", "btree_gin", "btree_gist", "citext", "fuzzystrmatch", "hstore", "ltree", "pg_stat_statements", "pg_trgm",
    "pgcrypto", "plpgsql", "unaccent", "uuid-ossp",
))  # fmt: skip

_INSTALL = (
    "Install a complete build on each node, and restart it: txstore installs one unless TXSTORE_POSTGRES is set. See"
    " docs/how-to/install.md"
)
_LACKS = re.compile(r'extension ".*" is not available|ICU is not supported in this build')
_NO_LOCALE = re.compile(r'LC_\w+ "[^"]*"|ICU is not supported')
_NOT_CREATED = re.compile(r'permission denied to create extension "(.*)"|extension "(.*)" is not available')
_UNDEFINED = ("42883", "42704")  # a function, an operator or a type does not exist


def refuse_missing_locale(reason: str) -> None:
    """Raises NotSupported if the `reason` of a failed connection is a missing locale, which no further attempt can
    change.
    """
    if missing := _NO_LOCALE.search(reason):
        message = f"this database on a node that lacks its locale ({missing[0]}); nothing happened"
        raise NotSupported(f"{message}. Generate that locale with locale-gen, if it is the system's. {_INSTALL}")


def explained(error: StoreError, missing_extensions: list[str]) -> StoreError:
    """Returns the error with advice added if this node's build may have caused it, and otherwise unchanged.

    `missing_extensions` are those that the catalog has, and this build does not.
    """
    info = error.info
    # Neither a privilege nor another build would help with an extension that the store does not support.
    if (match := _NOT_CREATED.fullmatch(info.message)) and (extension := match[1] or match[2]) not in EXTENSIONS:
        return NotSupported(f'the extension "{extension}": pg_available_extensions lists the supported ones')
    if _LACKS.fullmatch(info.message):
        info.message += f"; nothing happened. This node's PostgreSQL lacks it. {_INSTALL}"
    elif missing_extensions and info.sqlstate in _UNDEFINED:
        info.message += f"; this node's PostgreSQL lacks the extension {' and '.join(missing_extensions)}. {_INSTALL}"
    else:
        return error
    return StoreError.of(info)
