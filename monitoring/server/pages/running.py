"""The admin's page on which an operator ends a running transaction or read."""

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.views.decorators.http import require_http_methods

from monitoring.pages.views import render_page
from monitoring.server.models import OPERATE, Via
from monitoring.server.operations import audit
from monitoring.viewers import visibility_of
from monitoring.workload.running import WaitNode, wait_trees
from txstore.errors import StoreError
from txstore.protocol.workload import owner_of


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def end(request: HttpRequest, id: str) -> HttpResponse:
    """GET asks for confirmation, and POST ends the transaction or read with this id."""
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied
    try:
        owner_of(id)  # This only validates the id.
    except ValueError as error:
        raise Http404("there is no such transaction") from error
    if request.method != "POST":
        return render_page(request, "txstore/running_end", "End", {"id": id, "work": _listed(request, id)})
    try:
        if audit.cancel(id, request.user.get_username(), Via.ADMIN):
            messages.success(request, "It was ended, and commits nothing more.")
        else:
            messages.warning(request, "It had already finished.")
    except StoreError as error:
        messages.error(request, str(error))
    return redirect("monitoring:running")


def _listed(request: HttpRequest, id: str) -> WaitNode | None:
    """Returns the running work with this id, or None if it has finished or no node answers."""
    try:
        trees, _ = wait_trees(visibility_of(request.user))
        return next((work for tree in trees for work in tree if work.id == id), None)
    except StoreError:
        return None
