"""Every patch still applies, and some planted bugs are found. `python -m tests.sim.planted` hunts all of them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim.planted.hunt import PATCHES, PLAYED, ROOT, apply, hunt

# These are found quickly. The others need up to a few dozen seeds.
QUICK = (
    *PLAYED,
    "fence-does-not-end-what-is-open",
    "fence-not-through-the-log",
    "commit-ts-drawn-before-the-last-vote",
    "only-read-aborted-by-a-fence",
    "only-read-told-after-its-fence",
    "spills-shown-to-snapshots",
)


def test_there_are_planted_bugs_for_the_rules() -> None:
    assert len(PATCHES) >= 10


@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: patch.stem)
def test_the_patch_still_applies(patch: Path) -> None:
    apply(patch, ROOT, "--dry-run")


@pytest.mark.parametrize("patch", [patch for patch in PATCHES if patch.stem in QUICK], ids=lambda patch: patch.stem)
def test_the_planted_bug_is_found(patch: Path) -> None:
    find = hunt(patch, seeds=40)
    assert find.seed >= 0, f"{patch.stem} was not found"
