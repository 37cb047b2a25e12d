"""The admin's page Backups, which shows what the archive can restore, and the commands that do it."""

from contextlib import suppress

from django.conf import settings
from django.http import HttpRequest, HttpResponse

from monitoring.checks.rules import BackupAge
from monitoring.checks.schedule import configured_check
from monitoring.checks.states import HealthState
from monitoring.pages.views import render_page, staff_page
from monitoring.server.backups import configured
from monitoring.server.backups.archive import time_text
from monitoring.server.backups.status import read_status
from txstore.config.data_dir import MANAGE
from txstore.protocol import ids

# The text and the CSS class for each state of the health check on backups.
LABELS = {
    HealthState.OK: ("up to date", "good"),
    HealthState.WARN: ("at risk", "busy"),
    HealthState.FAIL: ("failing", "bad"),
}


@staff_page
def backups(request: HttpRequest) -> HttpResponse:
    """Shows the state of the backups, and the times that the archive can restore."""
    status, head = read_status(is_thorough=True)
    (sample,) = configured_check(BackupAge.name).evaluate(status, {})
    state, label = LABELS[sample.state] if status.is_enabled else ("off on this host", "busy")
    content = {
        "location": (place := configured.location()),
        "is_encrypted": bool(configured.key(place)),
        "is_local": configured.is_local(place),
        "kept_days": settings.BACKUPS.kept_days,
        "message": sample.message,
        "state": state,
        "label": label,
        "manage": MANAGE,
    }
    if quota := configured.quota(place):
        with suppress(OSError):  # the folder may not exist yet, and the message reports other faults
            content["size"], content["limit"] = quota.usage()
        content["is_limit_fixed"] = bool(settings.BACKUPS.local_mb)
    # The head is the archiver's summary of what it has written.
    if head is not None:
        content["host"] = head.host
        # Each range has its beginning and its end twice: first as texts, and then as datetimes.
        content["ranges"] = [(*span.texts, *map(ids.time_at, span)) for span in reversed(head.ranges)]
        content["full_backups"] = list(map(time_text, head.full_backups))
    return render_page(request, "txstore/backups", "Backups", content)
