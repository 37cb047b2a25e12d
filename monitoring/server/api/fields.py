"""Base classes and field types that the bodies and replies of several endpoints share."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Self, TypeVar, get_args, get_type_hints
from urllib.parse import urlencode

from msgspec import Meta, Struct
from msgspec.structs import asdict

from txstore.protocol import ids
from txstore.protocol.json_values import time_to_json
from txstore.protocol.lock_table import LEASE_PATTERN
from txstore.protocol.requests import DEFAULT_DATABASE

MAX_BIGINT = 2**63 - 1
DEFAULT_TIMEOUT_MS = 10_000
MAX_TIMEOUT_MS = 60_000
ID_PATTERN = "t[a-z2-7]{40}"
NO_NUL = {"pattern": r"^[^\u0000]*$"}
VALUES = "An SQL value. [REST](/docs/rest#values) shows the JSON form of each SQL type."

Entry = TypeVar("Entry")


def doc(description: str) -> Meta:
    """Describes a field in the OpenAPI document."""
    return Meta(description=description)


def schema_name(name: str) -> Callable[[type[Entry]], type[Entry]]:
    """Publishes a class under another name in the OpenAPI document. Generated clients depend on these names."""

    def rename(cls: type[Entry]) -> type[Entry]:
        cls.__name__ = name
        return cls

    return rename


def matching(pattern: str, must_be: str = "") -> Meta:
    """Requires the whole text to match. `must_be` completes the error message '"field" must be …'."""
    return Meta(pattern=rf"^{pattern}\Z", extra={"must_be": must_be})  # `$` would accept a trailing newline


# A text with an unbounded pattern needs this limit, because matching megabytes holds the GIL for long.
SHORT = Meta(max_length=1_000)
Count = Annotated[int, Meta(ge=0)]
# SQL can store neither NUL nor half a surrogate pair.
Text = Annotated[str, Meta(pattern=r"^[^\u0000\ud800-\udfff]*\Z"), SHORT]
Name = Annotated[Text, Meta(min_length=1)]
Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
Timestamp = Annotated[str, matching("[1-9][0-9]{0,18}", "a timestamp from a reply, as a text")]
TimeoutMs = Annotated[int, Meta(ge=1, le=MAX_TIMEOUT_MS)]
TransactionId = Annotated[str, matching(ID_PATTERN), Meta(title="transaction")]
NodeNumber = Annotated[int, Meta(ge=1, le=ids.MAX_NODE)]
ShardName = Annotated[str, matching("s[0-9]{1,5}", "the name of a shard")]
Age = Annotated[str, matching("[0-9a-f]{64}", "the age from an error: 64 hexadecimal digits")]
LeaseId = Annotated[str, matching(LEASE_PATTERN, "the id of a lease"), Meta(title="lease")]
LockFence = Annotated[LeaseId, doc("The transaction commits only while this lease of a lock lasts.")]
KnownSince = Annotated[Time, doc("The answer holds for requests that were first sent after this time.")]
Value = Annotated[
    Any,
    Meta(description=VALUES, extra_json_schema={"type": ["string", "number", "boolean", "null", "array", "object"]}),
]


class Input(Struct, forbid_unknown_fields=True):
    """A request body or a query string. A default of "", 0 or -1 means that the caller left the field out."""

    rules: ClassVar[dict[str, Any]] = {}  # JSON Schema that documents rules which span several fields


class Nothing(Input):
    """The request has no body, or an empty object."""


class Timeout(Input):
    """Limits how long the request may take."""

    timeout_ms: TimeoutMs = DEFAULT_TIMEOUT_MS


class Created(Struct):
    """A reply with status 201. Its `Location` is the request's path, followed by the reply's field `id`."""

    if TYPE_CHECKING:  # a real field would keep a subclass from extending a second Struct
        id: str


class File(Struct):
    """A body or a reply that is not JSON, but one of the `media_types`. A reply may have the `described_headers`."""

    media_types: ClassVar[tuple[str, ...]] = ()
    described_headers: ClassVar[dict[str, str]] = {}

    media_type: str
    data: bytes
    headers: dict[str, str] = {}


DatabaseName = Annotated[Name, doc("The database of the store that the request is for.")]


class DatabaseQuery(Input):
    """Names the database that a request is for."""

    dbname: DatabaseName = DEFAULT_DATABASE


class Paging(Input):
    """The base of the queries for one page. A subclass adds the field `after`, with the type of its list's key.

    Lists are sorted by a key that never changes, so pages neither repeat nor skip entries.
    """

    limit: Annotated[int, Meta(ge=1, le=1_000)] = 100

    def next_path(self, path: str, after: object) -> str:
        """Returns the address of the page that starts behind `after`."""
        filters = {name: value for name, value in asdict(self).items() if value and name not in ("limit", "after")}
        if filters.get("dbname") == DEFAULT_DATABASE:
            del filters["dbname"]
        return f"{path}?{urlencode({**filters, 'limit': self.limit, 'after': after})}"


class PageQuery(Paging):
    """Asks for one page of a list whose key is a text."""

    after: Annotated[Name, doc("The name or id that ended the previous page.")] = ""


class Page[Entry](Struct):
    """One page of a list."""

    results: list[Entry]
    next: Annotated[str | None, doc("The path of the next page; null on the last one.")]

    @classmethod
    def of(cls, path: str, query: Paging, fetched: Sequence[Entry], key: Callable[[Entry], object]) -> Self:
        """Returns the page with the first `query.limit` entries. `key` gives the value of `after` for an entry.

        Fetch `query.limit + 1` entries: the extra one shows that another page follows.
        """
        entries = list(fetched[: query.limit])
        next_path = query.next_path(path, key(entries[-1])) if len(fetched) > query.limit else None
        return cls(entries, next_path)


def timestamp(ts: int) -> str | None:
    """Returns a timestamp as a string, because many JSON parsers round integers beyond 2**53. 0 becomes None."""
    return str(ts) if ts else None


def time_of(ts: int) -> str:
    """Returns the wall time of an oracle timestamp in ISO 8601."""
    return time_to_json(ids.time_at(ts))


def copy_fields[Entry](source: object, kind: type[Entry], /, **values: Any) -> Entry:
    """Builds a reply of the Struct `kind` from the attributes of `source` that have the names of its fields.

    The fields in `values` are taken as they are. The store writes 0 or "" for a missing value, so in the other fields
    these become null where the type allows it. If 0 is a real value of such a field, pass it in `values`.
    """
    struct: type = kind
    for name, is_nullable in _nullable(struct).items():
        if name not in values:
            value = getattr(source, name)
            values[name] = (value or None) if is_nullable else value
    return kind(**values)


@functools.cache
def _nullable(kind: type) -> dict[str, bool]:
    """Returns for each field of the Struct whether it allows None."""
    return {name: type(None) in get_args(hint) for name, hint in get_type_hints(kind).items()}
