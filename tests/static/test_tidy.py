"""The house rules hold for every file."""

from __future__ import annotations

from pathlib import Path

from tests.support import tidy


def violations(check, paths: list[Path]) -> list[str]:
    return [f"{path.relative_to(tidy.ROOT)}: {message}" for path in paths for message in check(path)]


def test_every_function_is_short():
    paths = tidy.source_files()
    assert violations(lambda path: tidy.long_functions(path.read_text()), paths) == []


def test_no_test_sleeps_outside_e2e():
    assert violations(lambda path: tidy.sleeps(path.read_text(), tidy.module_name(path)), tidy.source_files()) == []


def test_no_file_has_unfinished_markers_or_machine_specific_paths():
    others = [path for path in tidy.text_files() if path.name not in ("tidy.py", "test_tidy.py")]
    assert violations(lambda path: tidy.unfinished(path.read_text()), others) == []
    assert violations(lambda path: tidy.machine_paths(path.read_text()), others) == []


def test_no_page_has_a_dead_link():
    pages = [path for path in tidy.text_files() if path.suffix == ".md"]
    assert violations(lambda path: tidy.dead_links(path.read_text(), path), pages) == []


def test_no_file_imports_a_test_file():
    assert (
        violations(lambda path: tidy.imports_of_tests(path.read_text(), tidy.module_name(path)), tidy.source_files())
        == []
    )


def test_random_numbers_in_tests_have_a_seed():
    assert violations(lambda path: tidy.unseeded(path.read_text(), tidy.module_name(path)), tidy.source_files()) == []
