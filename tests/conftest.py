"""Sets up signals, Hypothesis and the shared fixtures for all tests."""

from __future__ import annotations

import signal

from hypothesis import settings

from nodes import compiled
from tests.postgres import postgres
from tests.skips import pytest_make_collect_report, pytest_runtest_makereport

__all__ = ["postgres", "pytest_make_collect_report", "pytest_runtest_makereport"]

compiled.leave_aside()  # subprocesses still run the compiled copy if there is one, as they do for a user

# A shell makes background jobs ignore these signals, and the programs that tests start would inherit that.
for number, usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) == signal.SIG_IGN:
        signal.signal(number, usual)

# Hypothesis has no deadline, because the machine may be busy. A failure prints how to replay it.
settings.register_profile("house", deadline=None, print_blob=True)
settings.load_profile("house")
