"""Sets up signals, Hypothesis and the shared fixtures for all tests."""

from __future__ import annotations

import gc
import signal

from django.contrib.auth.hashers import PBKDF2PasswordHasher
from hypothesis import settings

from nodes import compiled
from tests.order import pytest_collection_modifyitems
from tests.postgres import postgres
from tests.skips import pytest_make_collect_report, pytest_runtest_makereport

__all__ = ["postgres", "pytest_collection_modifyitems", "pytest_make_collect_report", "pytest_runtest_makereport"]

compiled.leave_aside()  # subprocesses still run the compiled copy if there is one, as they do for a user

# A shell makes background jobs ignore these signals, and the programs that tests start would inherit that.
for number, usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) == signal.SIG_IGN:
        signal.signal(number, usual)

# A real hash takes half a second, and hundreds of tests create a user. Subprocesses still compute real ones.
PBKDF2PasswordHasher.iterations = 1_000

# This process holds all collected tests, so collecting garbage as often as usual takes a tenth of its time.
gc.set_threshold(20_000, 20, 20)

# Hypothesis has no deadline, because the machine may be busy. A failure prints how to replay it.
settings.register_profile("house", deadline=None, print_blob=True)
settings.load_profile("house")
