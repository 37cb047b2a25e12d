"""Runs the admin's previews and undos as jobs in the worker, because they may take much longer than a request.

A job is a thread. It writes its state to a system table every few seconds, so that the web server of any host can show
it. If its worker dies, its transaction is rolled back like any other that has lost its client.
"""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from enum import StrEnum
from uuid import uuid4

import msgspec
from django.contrib.auth.models import User
from django.db import connections

from monitoring.server import store
from monitoring.server.models import Via
from monitoring.server.operations.tasks import worker_command
from monitoring.server.undo.report import Report
from monitoring.server.undo.reversal import configured_archive, open_undo
from monitoring.viewers import visibility_of
from txstore.errors import UNDEFINED_TABLE, StoreError, TxnOutcome
from txstore.protocol.visibility import Visibility
from txstore.wording import counted

SAVE_INTERVAL_S = 2.0
LOST_AFTER_S = 60
LISTED_ROWS = 20  # of each table

# No backup has a table whose name begins like this one's.
_CREATE = """CREATE TABLE IF NOT EXISTS txstore_system_host_undo_jobs
    (id TEXT PRIMARY KEY, job TEXT NOT NULL, saved_at TIMESTAMPTZ NOT NULL)"""
_EXPIRE = "DELETE FROM txstore_system_host_undo_jobs WHERE saved_at < now() - interval '1 day'"
_SAVE = """INSERT INTO txstore_system_host_undo_jobs VALUES ($1, $2, now())
    ON CONFLICT (id) DO UPDATE SET job = $2, saved_at = now()"""
_FIND = f"""SELECT job, saved_at < now() - interval '{LOST_AFTER_S} seconds'
    FROM txstore_system_host_undo_jobs WHERE id = $1"""

logger = logging.getLogger(__name__)


class Action(StrEnum):
    """The work that an operator has asked of a job."""

    PREVIEW = "preview"
    UNDO = "undo"
    UNDO_SKIPPING = "undo-skipping"  # it skips the rows that conflict


class JobState(StrEnum):
    """The progress or the outcome of a job."""

    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"  # nothing has changed
    UNKNOWN = "unknown"  # the undo may have committed


class Job(msgspec.Struct):
    """The state of a job. `message` has its progress, its outcome or its error. `confirmed_skips` and `namespaces` are
    as in `Undo`. A job of version 0.5.0 lacks the latter.
    """

    transaction: str
    action: Action
    confirmed_skips: int
    state: JobState = JobState.RUNNING
    message: str = "beginning"
    report: Report | None = None
    namespaces: list[str] | None = None

    def is_visible(self, visibility: Visibility) -> bool:
        """Returns whether the job tells only of databases that `visibility` shows."""
        return visibility.is_unlimited if self.namespaces is None else visibility.shows_namespaces(self.namespaces)


@worker_command
def start_undo_job(
    transaction: str, action: str, confirmed_skips: int, by: str, via: Via, timeout: float | None = None
) -> str:
    """Starts a job for the operator `by`, and returns its id. The web server calls this through `run_in_worker`."""
    job_id = uuid4().hex
    job = Job(transaction, Action(action), confirmed_skips, namespaces=[])
    store.cluster().execute(_CREATE, timeout=timeout)
    store.cluster().execute(_EXPIRE, timeout=timeout)
    _save(job_id, job)
    threading.Thread(target=_supervise, args=(job_id, job, by, via), daemon=True).start()
    return job_id


def find_job(job_id: str) -> Job | None:
    """Returns the job with this id, or None. Raises a StoreError if the cluster does not answer."""
    try:
        rows = store.cluster().execute(_FIND, [job_id]).rows
    except StoreError as error:
        if error.info.sqlstate != UNDEFINED_TABLE:
            raise
        return None
    for encoded, is_silent in rows:
        job = msgspec.json.decode(encoded, type=Job)
        if job.state == JobState.RUNNING and is_silent:
            job.state = JobState.UNKNOWN
            job.message = f"the worker has not reported for {LOST_AFTER_S} seconds"
        return job
    return None


def _save(job_id: str, job: Job, timeout: float | None = None) -> None:
    store.cluster().execute(_SAVE, [job_id, msgspec.json.encode(job).decode()], timeout=timeout)


def _supervise(job_id: str, job: Job, by: str, via: Via) -> None:
    """Runs the job in another thread, and keeps saving its state."""
    work = threading.Thread(target=_work, args=(job, by, via), daemon=True)
    work.start()
    while work.is_alive():
        with suppress(StoreError):
            _save(job_id, job)
        work.join(SAVE_INTERVAL_S)
    with suppress(StoreError):  # the page then says that the outcome is unknown
        _save(job_id, job, LOST_AFTER_S)


def _work(job: Job, by: str, via: Via) -> None:
    def show(step: str, rows: int) -> None:
        job.message = f"{step}: {counted(rows, 'row')}"

    state = JobState.UNKNOWN
    try:
        with (
            store.operator_client() as cluster,
            open_undo(cluster, configured_archive(), job.transaction, show, LISTED_ROWS) as undo,
        ):
            undo.confirmed_skips = job.confirmed_skips
            undo.visibility = visibility_of(User.objects.get(username=by))
            try:
                if job.action == Action.PREVIEW:
                    undo.preview()
                else:
                    job.message = str(undo.apply_and_log(job.action == Action.UNDO_SKIPPING, by, via))
            finally:
                job.namespaces = undo.namespaces  # first, because another thread saves the job at any time
                job.report = undo.report
        state = JobState.DONE
    except StoreError as error:
        job.message = str(error)
        state = JobState.FAILED if error.info.outcome == TxnOutcome.DID_NOT_HAPPEN else JobState.UNKNOWN
    except Exception:
        logger.exception("the %s of %s has failed", job.action, job.transaction)
        job.message = "the worker has failed; see its log"
    finally:
        job.state = state
        connections.close_all()
