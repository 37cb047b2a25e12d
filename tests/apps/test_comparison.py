"""`make apps` notices every kind of difference."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.apps.application import HERE
from tests.apps.comparison import COMMAND, differences, run, saved

CASES = """
import os, unittest
IS_STORE = os.environ["SIDE"] == "store"
class A(unittest.TestCase):
    def test_passes(self): pass
    def test_fails_on_both(self): self.fail()
    def test_subtest(self):
        with self.subTest(1): assert not IS_STORE
    @unittest.skipIf(IS_STORE, "")
    def test_skips(self): pass
class B(unittest.TestCase):
    @classmethod
    def setUpClass(cls): assert not IS_STORE
    def test_needs_its_class(self): pass
"""


def test_a_test_that_fails_or_is_left_out_on_one_side_is_a_difference(tmp_path: Path) -> None:
    (tmp_path / "cases.py").write_text(CASES)
    command = f"{sys.executable} -m recorded unittest cases"
    path = f"{tmp_path}:{HERE / 'shared'}"
    results = [run(command, {"PYTHONPATH": path, "SIDE": side}, tmp_path / "log") for side in ("postgres", "store")]
    assert differences(*results) == {
        "cases.A.test_subtest": "failed on txstore, passed on PostgreSQL",
        "cases.A.test_skips": "skipped on txstore, passed on PostgreSQL",
        "cases.B.test_needs_its_class": "did not run on txstore, passed on PostgreSQL",
        "setUpClass (cases.B)": "failed on txstore, did not run on PostgreSQL",
    }
    assert saved(tmp_path / "log") == results[1]


def test_tests_that_cannot_start_on_either_side_are_no_success(tmp_path: Path) -> None:
    result = run(f"{sys.executable} -m recorded unittest none", {"PYTHONPATH": str(HERE / "shared")}, tmp_path / "log")
    assert list(differences(result, result)) == [COMMAND]
