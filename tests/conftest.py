"""Sets up signals and the plugins for all tests."""

from __future__ import annotations

import os
import signal

import pytest
from django.conf import settings
from django.contrib.auth.hashers import PBKDF2PasswordHasher

from nodes import compiled
from tests.support import programs
from txstore.config.environment import BackupConfig

pytest_plugins = [f"tests.support.{name}" for name in ("logs", "fixtures", "postgres", "skips", "tiers")]

compiled.use_sources()  # subprocesses still run the compiled copy if there is one, as they do for a user
os.environ["TXSTORE_COMPILE"] = "0"  # no `up` of a test makes that copy
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # boto3 must never look for the credentials of this machine

programs.put_on_path()

# A shell makes background jobs ignore these signals, and the programs that tests start would inherit that.
for signum, default in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(signum) == signal.SIG_IGN:
        signal.signal(signum, default)

# A real hash takes half a second, and hundreds of tests create a user. `up` and the containers compute real ones.
PBKDF2PasswordHasher.iterations = 1_000

# The backups in the developer's own data directory must stay out of the tests.
settings.BACKUPS = BackupConfig(is_off=True)

# WhiteNoise would else list all static files for each of Django's test clients. Real web servers still do that.
settings.WHITENOISE_AUTOREFRESH = True


@pytest.fixture(scope="session")
def django_db_modify_db_settings() -> None:
    """Keeps each worker's database in memory. pytest-django would name a file, because our backend is unknown to it."""
