"""Defines the Celery task of scheduled backups."""

import logging

from celery import shared_task

from txstore.errors import StoreError
from txstore.server.backups import schedule
from txstore.server.backups.archive import BackupError

logger = logging.getLogger(__name__)


@shared_task(name="txstore.back_up")
def back_up(every_hours: float = 24, keep: int = 7) -> None:
    """Runs far more often than backups are due, so that one that has failed or was missed is soon made up for."""
    try:
        schedule.back_up_if_due(every_hours, keep)
    except (BackupError, StoreError, OSError, ValueError) as error:
        logger.error("no backup was made: %s", error)
