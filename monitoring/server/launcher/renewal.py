"""Renews the certificates that are due, while `up` runs."""

import time
from collections.abc import Callable

from txstore.config.data_dir import DataDir, DataDirError

INTERVAL_S = 3600.0


class CertificateRenewer:
    """Looks once an hour for certificates that are due, and renews them.

    A failure is only reported, because months remain for more attempts, and the health check warns in the last month.
    """

    def __init__(self, data_dir: DataDir, report: Callable[[str], None]) -> None:
        self._data_dir = data_dir
        self._report = report
        self._due_at = time.monotonic() + INTERVAL_S

    def on_poll(self) -> None:
        """Does the work if its hour has come. `up` calls this in each turn of the supervisor."""
        if time.monotonic() < self._due_at:
            return
        self._due_at = time.monotonic() + INTERVAL_S
        try:
            for file in self._data_dir.renew_certificates():
                self._report(f"Renewed {file}")
        except (DataDirError, OSError) as error:
            self._report(f"The certificates cannot be renewed: {error}")
