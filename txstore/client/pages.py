"""Turns a query into requests for its pages. The cursor is all that connects them (docs/how-to/loading.md).

A cursor has three parts, separated by dots: the snapshot's timestamp, a checksum of the query, and the node's own
cursor in base64, which the node checks.
"""

from __future__ import annotations

import base64
import re
import zlib

import msgspec

from txstore.errors import BadRequest
from txstore.protocol.codec import plain_value
from txstore.protocol.requests import END_OF_SHARD, MAX_PAGE_ROWS, PageRequest, Reply, Request

CURSOR = r"([1-9][0-9]{0,18})\.([0-9a-f]{8})\.([A-Za-z0-9_-]+)"


def page_request(request: Request, rows: int, cursor: str, shard: str = "") -> Request:
    """Changes a request of one SELECT so that it reads the page at `cursor`, or the first one. Raises BadRequest."""
    if type(rows) is not int or not 1 <= rows <= MAX_PAGE_ROWS:
        raise BadRequest(f"a page has 1 to {MAX_PAGE_ROWS} rows, not {rows!r:.40}; nothing was asked")
    if not isinstance(shard, str):
        raise BadRequest(f"a shard is named by a text such as 's1', not by {shard!r:.40}; nothing was asked")
    after = b""
    if cursor:
        match = re.fullmatch(CURSOR, cursor)
        # No base64 text has a length of 4n + 1.
        if match is None or match[2] != _checksum(request, shard) or len(match[3]) % 4 == 1:
            message = "the cursor belongs to another query, shard or parameters: begin again"
            raise BadRequest(message, sqlstate="24000")
        request.as_of = match[1]
        after = base64.urlsafe_b64decode(match[3] + "==")  # the decoder ignores surplus padding
    request.read_only = True
    request.statements[0].page = PageRequest(rows, after, shard)
    return request


def snapshot_of(cursor: str) -> str:
    """Returns the cursor's timestamp, or "" if the text is no cursor."""
    return match[1] if (match := re.fullmatch(CURSOR, cursor)) else ""


def next_cursor(request: Request, reply: Reply, shard: str = "") -> str:
    """Returns the cursor of the page that follows the one in `reply`, or "" after the last page."""
    following = reply.results[0].next
    after = "" if following == END_OF_SHARD else base64.urlsafe_b64encode(following).decode().rstrip("=")
    # The snapshot's timestamp is 0 if none was drawn, but a cursor needs a positive one.
    return after and f"{reply.ts or 1}.{_checksum(request, shard)}.{after}"


def _checksum(request: Request, shard: str) -> str:
    """Returns eight hex digits that tie a cursor to its query, parameters and shard. They catch mistakes,
    not forgery."""
    (statement,) = request.statements
    query = msgspec.msgpack.encode((statement.sql, statement.params, shard), enc_hook=plain_value, order="sorted")
    return f"{zlib.crc32(query):08x}"
