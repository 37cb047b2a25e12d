"""This version and the previous release read each other's messages and data. docs/how-to/upgrading.md has the rules."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import msgspec
import pytest
from django.core.management import call_command
from django.db import connection
from django.db.migrations.recorder import MigrationRecorder

from nodes.messages import CAPABILITIES
from tests.releases import OF_0_3_0, RECORDED_FORMATS, changelog_headings, formats
from tests.support.lint import ROOT
from txstore.protocol.capabilities import fields_of, is_supported
from txstore.protocol.frames import MAX_HANDSHAKE_BYTES
from txstore.server.config.data_dir import DataDir, DataDirError
from txstore.version import VERSION

# These changes since the recording follow the rules for a mixed cluster, as in "TableDef.owner is new".
PLANNED: dict[str, list[str]] = {"wire": [], "stored": []}
A, B = ("a", int), ("b", int, 0)


def message(*fields: Any, tag: int = 1) -> Any:
    return msgspec.defstruct("Message", fields, array_like=True, tag=tag)


@pytest.fixture(scope="module")
def previous() -> dict[str, Any]:
    return json.loads(RECORDED_FORMATS.read_text())


@pytest.mark.parametrize("where", ["wire", "stored"])
def test_no_type_has_changed_in_a_way_that_breaks_a_mixed_cluster(previous: dict[str, Any], where: str) -> None:
    pairs = zip(previous[where], formats.describe()[where], strict=True)
    found = [
        change for old, new in pairs for change in formats.incompatibilities(old, new, is_stored=where == "stored")
    ]
    assert {change.rpartition(": ")[2] for change in found} == set(PLANNED[where]), found


def test_the_recording_is_that_of_the_newest_release(previous: dict[str, Any]) -> None:
    """A later recording would hide the changes that break a rolling upgrade."""
    promised = [each for each in changelog_headings() if "released" not in each]
    assert previous["release"] == promised[0]


def test_all_that_0_3_0_has_stored_can_be_decoded() -> None:
    pairs = zip(json.loads((OF_0_3_0 / "stored.json").read_text()), formats.describe()["stored"], strict=False)
    found = [change for old, new in pairs for change in formats.incompatibilities(old, new, is_stored=True)]
    assert [change for change in found if not change.endswith(" is new")] == []


def test_files_frames_and_the_placement_of_keys_are_unchanged(previous: dict[str, Any]) -> None:
    assert formats.describe()["fixed"] == previous["fixed"]


def test_the_capabilities_fit_into_a_handshake() -> None:
    assert len(msgspec.msgpack.encode(CAPABILITIES)) < MAX_HANDSHAKE_BYTES - 128


CHANGES = {  # the new type, and whether it breaks the wire and stored data
    "renamed field": (message(("renamed", int), B), False, False),
    "optional field at the end": (message(A, B, ("c", str, "")), False, True),
    "new message": (message(A, B) | message(tag=2), False, True),
    "required field": (message(A, ("b", int), ("c", str)), True, True),
    "field in the middle": (message(A, ("c", int, 0), B), True, True),
    "removed field": (message(A), True, True),
    "other type": (message(("a", list[int]), B), True, True),
    "wider type": (message(("a", int | None), B), True, True),
    "other tag": (message(A, B, tag=2), True, True),
}


@pytest.mark.parametrize(("changed", "wire", "stored"), CHANGES.values(), ids=CHANGES)
def test_the_comparison_finds_incompatible_changes(changed: Any, wire: bool, stored: bool) -> None:
    old, new = formats.shape(message(A, B)), formats.shape(changed)
    assert [any(formats.incompatibilities(old, new, is_stored=each)) for each in (False, True)] == [wire, stored]


def test_an_older_node_is_asked_only_if_it_knows_the_request_and_each_field_that_is_set() -> None:
    older, newer = fields_of(message(A) | message(tag=2)), message(A, B)
    assert [is_supported(older, each) for each in (newer(1), newer(1, 2), message(tag=3)())] == [True, False, False]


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
