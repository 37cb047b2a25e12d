"""Runs a module that uses unittest, and appends each test's outcome to $OUTCOMES: `python -m recorded django test`.

The module keeps its own test runner. The exit code says only whether the tests got to their end, and one has passed.
"""

import contextlib
import os
import runpy
import sys
import unittest

_run = unittest.TextTestRunner.run
outcomes = {}


def run_and_record(runner, suite):
    unittest.TextTestRunner.run = _run  # tests of test runners have runs of their own

    class Result(runner.resultclass):
        def addSuccess(self, test):  # noqa: N802
            super().addSuccess(test)
            passed.append((test, ""))

    passed = []
    runner.resultclass = Result
    result = _run(runner, suite)
    failed = [*result.errors, *result.failures, *((test, "") for test in result.unexpectedSuccesses)]
    groups = {"skipped": result.skipped, "passed": passed + result.expectedFailures, "failed": failed}
    for outcome, entries in groups.items():
        for test, *_ in entries:
            outcomes[getattr(test, "test_case", test).id()] = outcome  # a subtest counts for its test
    with open(os.environ["OUTCOMES"], "a") as report:
        report.writelines(f"{name}\t{outcome}\n" for name, outcome in outcomes.items())
    return result


if __name__ == "__main__":
    unittest.TextTestRunner.run = run_and_record
    del sys.argv[0]
    with contextlib.suppress(SystemExit):
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    sys.exit(0 if "passed" in outcomes.values() else "No test has passed.")
