"""Defines how the names of the catalog's entries tell their database (docs/architecture/sql.md#catalog).

All databases share one catalog. A *namespace* is the prefix of the names of one database's objects.

| name                | entry                                                                       |
|---------------------|-----------------------------------------------------------------------------|
| `accounts`          | an object of the database `txstore`, whose namespace is ""                  |
| `@shop#17/accounts` | an object of the database that was created as `shop`, with the id 17        |
| `@/shop`            | the database that is called `shop` now                                      |
| `@shop#17.0/`       | a marker: that database has lost its first name, or is still being copied   |
| `@shop#17.0.2/`     | a marker: that database has overloaded built-in functions for a third time  |

A *marker* is an entry whose mere existence makes plans stale. Each plan lists names that must stay absent, and the next
markers of its database are among them (nodes/sql/catalog.py). So renaming or dropping a database, or overloading a
built-in function in it, only has to add one entry. A database that a move closes gets a marker as for a rename.

*Invariant*: a namespace never serves a second database, and no object's own name has one of these forms.
"""

from __future__ import annotations

import re

DEFAULT_DATABASE = "txstore"
DATABASE_PREFIX = "@/"
UNKNOWN_NAMESPACE = DATABASE_PREFIX  # no database has it
BUILT_IN = {DEFAULT_DATABASE: "", **{name: f"@{name}#0/" for name in ("postgres", "template0", "template1")}}
"""Maps the databases that every cluster has to their namespaces. They get an entry when they are first altered."""

# An entry that a schema change is still building (a staged one) has two more parts in front of its namespace.
_PREFIX = re.compile(r"(?:#[^/]*/[^/]*/)?(@(?:\w*#[\d.]+)?/)", re.ASCII)
_OVERLOAD_MARKER = re.compile(r"@\w*#\d+\.0\.\d+/", re.ASCII)


def new_namespace(database: str, id: int) -> str:
    """Returns the namespace of a new database.

    The `id` makes it unique. The name is only there for people who read statistics and locks.
    """
    return f"@{re.sub('[^0-9A-Za-z]', '_', database)}#{id}/"


def first_name(namespace: str) -> str:
    """Returns the name with which the database was created, with "_" for all but its ASCII letters and digits."""
    return namespace.removeprefix("@").partition("#")[0]


def marker_name(namespace: str, renames: int) -> str:
    """Returns the name of the marker which says that a database has lost the name that it had after this many
    `renames`.
    """
    return f"{namespace[:-1]}.{renames}/"


def overload_marker_name(namespace: str, number: int) -> str:
    """Returns the name of a database's marker for overloaded built-in functions. Their `number` counts from 0."""
    return f"{namespace[:-1] or '@#0'}.0.{number}/"


def is_overload_marker(name: str) -> bool:
    return _OVERLOAD_MARKER.fullmatch(name) is not None


def namespace_of(name: str) -> str:
    """Returns the namespace in the name of an entry, which is "" in the default database."""
    match = _PREFIX.match(name)
    return match[1] if match else ""


def local_name(name: str) -> str:
    """Returns the name that an entry has within its database."""
    return name.replace(namespace_of(name), "", 1)
