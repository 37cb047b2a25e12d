"""Gives Django's tests a cluster of their own, because a cluster has only one database."""

from __future__ import annotations

import atexit
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from django.conf import settings
from django.db.backends.postgresql import creation

from txstore.testing import temporary_cluster

_CONNECTION = ("HOST", "PORT", "USER", "PASSWORD", "OPTIONS")
_DJANGO_OPTIONS = ("server_side_binding", "pool", "cursor_factory", "prepare_threshold", "isolation_level", "options")


class DatabaseCreation(creation.DatabaseCreation):
    """The cluster needs the server's packages. `--keepdb` keeps nothing."""

    data_dir: Path  # of the running test cluster

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._cleanup = ExitStack()

    def _get_test_db_name(self) -> str:
        return str(self.connection.settings_dict["NAME"])

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        config = self.connection.settings_dict
        atexit.register(self._cleanup.close)  # Django does not destroy the database if migrating it fails
        self.data_dir, port = self._cleanup.enter_context(temporary_cluster())
        self._cleanup.callback(self._connect_to, {name: config[name] for name in _CONNECTION})
        options = {name: value for name, value in config["OPTIONS"].items() if name in _DJANGO_OPTIONS}
        values = ("127.0.0.1", port, "admin", (self.data_dir / "admin-password").read_text().strip(), options)
        self._connect_to(dict(zip(_CONNECTION, values, strict=True)))
        return self._get_test_db_name()

    def _connect_to(self, values: dict[str, Any]) -> None:
        self.connection.close()
        self.connection.close_pool()
        settings.DATABASES[self.connection.alias].update(values)
        self.connection.settings_dict.update(values)

    def destroy_test_db(self, *args: Any, **kwargs: Any) -> None:
        super().destroy_test_db(*args, **kwargs)
        self._cleanup.close()

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        """`destroy_test_db` ends the cluster, even with `--keepdb`."""

    def set_as_test_mirror(self, primary_settings_dict: dict[str, Any]) -> None:
        self._connect_to({name: primary_settings_dict[name] for name in _CONNECTION})
