"""`python -m txstore.server.backups` runs an archiver. It idles while its host has no archive."""

import logging
import os
import signal
import socket
import sys
import threading
import time

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from monitoring.server import store
from monitoring.server.backups import configured, stalls
from monitoring.server.backups.archive import Archive, BackupError
from monitoring.server.backups.archiver import CAMPAIGN_S, Archiver
from nodes.hangs import send_heartbeat
from txstore.config.data_dir import DataDirError

logger = logging.getLogger(__name__)


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "txstore.settings")
    # The archiver may safely end at any moment, also within a full backup.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        host = settings.DATA_DIR.host()
        archive = _wait_for_archive()
        # It has an Archive of its own, because the archiver takes the writes to its own for progress.
        watched = Archive(archive.location, archive.key)
        threading.Thread(target=stalls.watch, args=(store.cluster, watched), daemon=True).start()
        name = host.address if host else socket.gethostname()
        Archiver(store.cluster, archive, settings.BACKUPS.kept_days, name, configured.quota(archive.location)).run()
    except (ImproperlyConfigured, DataDirError, OSError) as error:
        sys.exit(f"The archiver cannot start: {error}")


def _wait_for_archive() -> Archive:
    """Waits until this host has an archive that it can open. It may get a local one when an older host leaves."""
    last_error = ""
    while True:
        send_heartbeat()
        try:
            if place := configured.location():
                return configured.open_for_writing(place)
        except (BackupError, OSError) as error:
            if str(error) != last_error:
                logger.error("this archiver cannot open its archive, and keeps trying: %s", error)
            last_error = str(error)
        time.sleep(CAMPAIGN_S)


if __name__ == "__main__":
    main()
