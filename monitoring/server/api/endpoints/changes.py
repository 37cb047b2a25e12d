"""Reads one page of a table's change feed (docs/how-to/feeds.md). monitoring/server/web/sse.py turns these pages into a
stream."""

from typing import Annotated

from msgspec import Meta, Struct

from monitoring.server import store
from monitoring.server.api import fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.endpoints.rows import TableName
from monitoring.server.api.endpoints.transactions import PAST
from monitoring.server.api.fields import Timestamp, doc, matching
from monitoring.server.api.permissions import TABLE_PERMISSIONS
from monitoring.server.models import READ
from txstore.config.http import PRIVILEGES_TS, SHARED_FEED
from txstore.protocol.feed import PAGE_CHANGES, page_to_json

MAX_WAIT_MS = 20_000

FeedPosition = Annotated[str, matching("[!-~]([ -~]*[!-~])?", f"a position, {PAST}"), Meta(max_length=50_000)]


class ChangesQuery(fields.DatabaseQuery):
    """Says where a page of changes begins and ends."""

    after: Annotated[FeedPosition, doc(f"The `position` of a page, or {PAST}. Without it, the feed begins now.")] = ""
    until: Annotated[FeedPosition, doc(f"The page has no later commit than this: {PAST}.")] = ""
    limit: Annotated[int, Meta(ge=1, le=PAGE_CHANGES)] = PAGE_CHANGES
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS), doc("Without `until`, wait this long for a change.")] = 0


class RowChange(Struct):
    """One row before and after a transaction. `before` is null for an insert, and `after` for a delete."""

    commit_ts: Timestamp
    before: dict[str, fields.Value] | None
    after: dict[str, fields.Value] | None


class Changes(Struct):
    """A page of changes, in commit order. With `Accept: text/event-stream`, each page is a server-sent event."""

    changes: list[RowChange]
    resolved: Annotated[Timestamp, doc("All later pages have only commits above this timestamp.")]
    position: Annotated[str, doc("Send this as `after` to get the next page.")]
    has_more: Annotated[bool, doc("The next page is ready.")]


class ChangesView(StoreView):
    """Reads a table's change feed, page by page."""

    required_permissions = TABLE_PERMISSIONS

    @endpoint("changes", "Read one page of a table's changes", errors=(409,))
    def get(self, request: ApiRequest, name: TableName, query: ChangesQuery) -> Changes:
        cluster = store.on_behalf_of(request.user, query.dbname)
        page = cluster.changes(name, query.after, query.until, query.limit, query.wait_ms / 1000)
        self.headers[PRIVILEGES_TS] = str(page.privileges_ts)
        # A user who may read every table may also get the pages that sse.py has read for other users.
        if request.user.has_perm(READ):
            self.headers[SHARED_FEED] = "true"
        return Changes(**page_to_json(page))
