"""`python -m txstore.server.backups` runs an archiver. It does nothing unless TXSTORE_BACKUPS is set."""

import logging
import os
import signal
import socket
import sys
import threading

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from txstore.server import store
from txstore.server.backups import stalls
from txstore.server.backups.archive import Archive
from txstore.server.backups.archiver import Archiver


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "txstore.settings")
    # The archiver may safely end at any moment, also within a full backup.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        config = settings.BACKUPS
        host = settings.DATA_DIR.host()
        if config.location:
            name = host.address if host else socket.gethostname()
            # It has an Archive of its own, because the archiver takes the writes to its own for progress.
            watched = Archive(config.location, config.key)
            threading.Thread(target=stalls.watch, args=(store.cluster, watched), daemon=True).start()
            Archiver(store.cluster, Archive(config.location, config.key), config.kept_days, name).run()
        signal.pause()  # without an archive, the process idles until it is stopped
    except (ImproperlyConfigured, OSError) as error:
        sys.exit(f"The archiver cannot start: {error}")


if __name__ == "__main__":
    main()
