"""The admin's pages on which an operator previews and undoes a transaction. The worker does both, as jobs."""

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import path
from django.views.decorators.http import require_POST

from monitoring.pages.views import render_page, staff_page
from monitoring.server.models import OPERATE, READ, Via
from monitoring.server.operations.tasks import run_in_worker
from monitoring.server.undo.jobs import Action, JobState, find_job, start_undo_job
from monitoring.server.undo.reversal import parse_transaction
from monitoring.viewers import visibility_of
from txstore.errors import StoreError

REFRESH_S = 1


@require_POST
@admin.site.admin_view
def start(request: HttpRequest, id: str) -> HttpResponse:
    """Starts the job that the form's `action` names, and redirects to its page."""
    _require_operator(request)
    try:
        confirmed_skips = int(request.POST.get("conflicts", "0"))
        arguments = [parse_transaction(id), Action(request.POST.get("action", "")), confirmed_skips]
    except ValueError as error:
        raise Http404("there is no such transaction or action") from error
    try:
        return redirect("undo-job", run_in_worker(start_undo_job, arguments, request.user.get_username(), Via.ADMIN))
    except StoreError as error:
        messages.error(request, str(error))
        return redirect("monitoring:transaction", id)


@staff_page
def job(request: HttpRequest, job_id: str) -> HttpResponse:
    """Shows the progress or the outcome of a job. The page reloads itself until the job has ended.

    The viewer needs CONNECT on the transaction's database, whoever has started the job.
    """
    _require_operator(request)
    try:
        shown = find_job(job_id)
        if shown is None:
            raise Http404("there is no such job")
        if not shown.is_visible(visibility_of(request.user)):
            raise PermissionDenied
        response = render_page(request, "txstore/undo", "Undo", {"job": shown})
        if shown.state != JobState.RUNNING:
            return response
    except StoreError as error:
        response = render_page(request, "txstore/undo", "Undo", {"error": str(error)}, 503)
    response["Refresh"] = REFRESH_S
    return response


def _require_operator(request: HttpRequest) -> None:
    if not request.user.has_perms([OPERATE, READ]):  # the pages show rows
        raise PermissionDenied


urlpatterns = [path("jobs/<slug:job_id>/", job, name="undo-job"), path("<str:id>/", start, name="undo")]
