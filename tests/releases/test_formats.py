"""This version reads the data of the releases before. docs/how-to/upgrading.md has the rules."""

from __future__ import annotations

import subprocess
import sys
from enum import IntEnum
from typing import Any

import msgspec
import pytest
from django.core.management import call_command
from django.db import connection
from django.db.migrations.recorder import MigrationRecorder

from tests.releases import RELEASES, changelog_headings, formats, recorded_formats
from tests.support.lint import ROOT
from txstore.config.data_dir import DataDir, DataDirError
from txstore.version import VERSION

A = ("a", int)
B = ("b", int, 0)


def message(*fields: Any, tag: int = 1) -> Any:
    return msgspec.defstruct("Message", fields, array_like=True, tag=tag)


@pytest.fixture(params=RELEASES)
def previous(request: pytest.FixtureRequest) -> dict[str, Any]:
    return recorded_formats(request.param)


def test_all_that_a_release_has_stored_can_be_decoded(previous: dict[str, Any]) -> None:
    pairs = zip(previous["stored"], formats.describe()["stored"], strict=True)
    assert [change for old, new in pairs for change in formats.incompatibilities(old, new)] == []


def test_the_recording_is_that_of_the_newest_release() -> None:
    """A later recording would hide the changes that break an upgrade."""
    promised = [each for each in changelog_headings() if "released" not in each]
    assert recorded_formats(RELEASES[-1])["release"] == promised[0]


def test_files_and_the_placement_of_keys_are_unchanged(previous: dict[str, Any]) -> None:
    assert formats.describe()["fixed"] == previous["fixed"]


CHANGES = {  # the new type, and whether it breaks stored data
    "renamed field": (message(("renamed", int), B), False),
    "optional field at the end": (message(A, B, ("c", str, "")), False),
    "new message": (message(A, B) | message(tag=2), False),
    "required field": (message(A, ("b", int), ("c", str)), True),
    "field in the middle": (message(A, ("c", int, 0), B), True),
    "removed field": (message(A), True),
    "other type": (message(("a", list[int]), B), True),
    "wider type": (message(("a", int | None), B), False),
    "other tag": (message(A, B, tag=2), True),
}


@pytest.mark.parametrize(("changed", "is_breaking"), CHANGES.values(), ids=CHANGES)
def test_the_comparison_finds_incompatible_changes(changed: Any, is_breaking: bool) -> None:
    assert any(formats.incompatibilities(formats.shape(message(A, B)), formats.shape(changed))) == is_breaking


ENUM_CHANGES = {  # the new members of an enum that had RED = 1 and BLUE = 2, and whether they break stored data
    "new member": ({"RED": 1, "BLUE": 2, "GREEN": 3}, False),
    "renamed member": ({"RED": 1, "AZURE": 2}, False),
    "removed member": ({"RED": 1}, True),
    "member in the middle": ({"RED": 1, "GREEN": 2, "BLUE": 3}, True),
}


@pytest.mark.parametrize(("members", "is_breaking"), ENUM_CHANGES.values(), ids=ENUM_CHANGES)
def test_the_comparison_finds_incompatible_members(members: dict[str, int], is_breaking: bool) -> None:
    old = formats.shape(IntEnum("Color", {"RED": 1, "BLUE": 2}))
    assert any(formats.incompatibilities(old, formats.shape(IntEnum("Color", members)))) == is_breaking


def test_an_enum_may_lack_a_value_that_a_plain_field_has_stored() -> None:
    assert any(formats.incompatibilities(formats.shape(int), formats.shape(IntEnum("Color", {"RED": 1}))))


def test_a_data_dir_of_a_newer_format_is_refused(tmp_path: Any) -> None:
    (tmp_path / "home.toml").write_text("format = 99\nregions = 2\n")
    with pytest.raises(DataDirError, match=r"has format 99.*start the version of txstore that wrote it"):
        DataDir(tmp_path).topology()


def test_a_database_with_a_newer_migration_is_refused(db: None) -> None:
    MigrationRecorder(connection).record_applied("monitoring", "9999_future")
    with pytest.raises(DataDirError, match=r"monitoring\.9999_future.*start the version of txstore that wrote it"):
        call_command("prepare")


def test_the_changelog_begins_with_this_version() -> None:
    assert changelog_headings()[0].split()[0] == VERSION


@pytest.mark.parametrize("program", ["txstore", "nodes"])
def test_the_command_line_prints_the_version(program: str) -> None:
    printed = subprocess.check_output([sys.executable, "-m", program, "--version"], cwd=ROOT, text=True)
    assert printed == f"txstore {VERSION}\n"
