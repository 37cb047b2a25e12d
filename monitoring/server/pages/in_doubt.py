"""Lists in-doubt transactions in the admin, and lets operators resolve them.

A transaction is *in doubt* while a shard has prepared it and does not know the outcome. Resolving fences it: its commit
group returns the decision, and decides abort if there is none. All staff see the page, but only operators and readers
of the store see transaction ids.

The page also lists PostgreSQL databases that have not yet committed a decided transaction. That part loads separately,
because it reads a table whose shards may be down.
See docs/architecture/transactions.md#in-doubt.
"""

from datetime import timedelta
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.utils import timezone
from django.views.decorators.http import require_http_methods

from monitoring.pages.dashboard import PAGE_SIZE
from monitoring.pages.in_doubt import list_context, unfinished_context
from monitoring.pages.redaction import redact
from monitoring.pages.views import may_read, render_page, staff_fragment, staff_page
from monitoring.server import store
from monitoring.server.accounts.callers import logged_in_user
from monitoring.server.models import OPERATE, Via
from monitoring.server.operations import audit
from txstore.atomic.decisions import ABORT_MARKER, KEPT_MARKER
from txstore.errors import UNDEFINED_TABLE, OutcomeUnknown, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import TxnFilter, TxnState, TxnStatus

RESOLVE_S = 10.0
OVERDUE = timedelta(seconds=5)  # by then, recovery (txstore/atomic/) has committed in each database that it can reach
# This finds up to $2 decisions to commit from before the time $1. A row stays until its database has committed, except
# for abort records and kept decisions (txstore/atomic/decisions.py).
OVERDUE_SQL = f"""SELECT id, part, alias, prepared, decided FROM txstore_decisions
    WHERE decided < $1 AND database <> '{ABORT_MARKER}' AND database <> '{KEPT_MARKER}'
    ORDER BY decided, id, part LIMIT $2"""
READ_S = 2.0


def _context(request: HttpRequest) -> dict[str, Any]:
    try:
        page = store.on_behalf_of(logged_in_user(request)).transactions(TxnFilter.IN_DOUBT, PAGE_SIZE, "")
        return list_context(page if may_read(request) else redact(page, keep_ids=True))
    except StoreError as error:
        return {"error": str(error)}


@staff_page
def index(request: HttpRequest) -> HttpResponse:
    context = _context(request)
    return render_page(request, "txstore/doubts", "In doubt", {"doubts": context}, 503 if "error" in context else 200)


@staff_fragment
def index_live(request: HttpRequest) -> HttpResponse:
    return render(request, "txstore/_doubts.html", {"doubts": _context(request)})


@staff_fragment
def databases_live(request: HttpRequest) -> HttpResponse:
    """Lists the PostgreSQL databases that are late with the commit of a decided transaction."""
    now = timezone.now()
    try:
        overdue = store.cluster().query(OVERDUE_SQL, [now - OVERDUE, PAGE_SIZE + 1], READ_S)
        context = unfinished_context(overdue, PAGE_SIZE, now)
    except StoreError as error:
        # The table does not exist before the first distributed transaction, which is no error.
        context = {"error": "" if error.info.sqlstate == UNDEFINED_TABLE else str(error)}
    return render(request, "txstore/_databases.html", {"databases": context})


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def resolve(request: HttpRequest, id: str) -> HttpResponse:
    """GET asks for confirmation, and POST fences the transaction."""
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied
    try:
        commit_group = ids.commit_group_of(ids.from_text(id))
    except ValueError as error:
        raise Http404("there is no such transaction") from error
    if request.method != "POST":
        return render_page(request, "txstore/doubt_resolve", "Resolve", {"id": id, "commit_group": commit_group})
    try:
        messages.success(
            request, _describe_outcome(audit.resolve(id, request.user.get_username(), Via.ADMIN, RESOLVE_S))
        )
    except OutcomeUnknown as error:
        message = f"{commit_group} did not say what it decided, and may have decided abort: ask again. Why: {error}"
        messages.error(request, message)
    except StoreError as error:
        messages.error(request, str(error))
    return redirect("doubts")


def _describe_outcome(status: TxnStatus) -> str:
    """Describes the outcome. It leaves out the reason of an abort, which may quote a statement."""
    if status.state == TxnState.COMMITTED:
        return f"{status.id} was committed at {status.commit_ts}: its shards are being notified."
    return f"{status.id} is {status.state}: its shards are being notified."
