"""Searches for one planted bug by running seeds on a patched copy of the tree until one fails.

A patch that no longer applies is an error. The rule that it removes has moved, so the patch must be updated.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.sim import spills
from tests.sim.shop import traffic

ROOT = Path(__file__).resolve().parents[3]
PATCHES = sorted(Path(__file__).parent.glob("*.patch"))
SEEDS = 200
FOLDERS = (
    "nodes", "monitoring",
    "tests/sim", "tests/core", "tests/storage", "tests/contract", "tests/scripts", "tests/runtime",
)  # fmt: skip
# These bugs need coincidences that are too rare in random runs. A dedicated test finds each of them.
_SCRIPT = "tests/core/raft/test_scripts.py::test_a_script_produces_its_recorded_output"
_MEMBERS = "tests/contract/test_members.py"
PLAYED = {
    "changed-key-locked-when-it-is-evaluated": (
        "tests/core/txn/test_lock_features.py"
        "::test_a_statement_holds_these_locks_and_others_wait_for_them_or_not[delete key]"
    ),
    "catalog-locked-while-rows-are-waited-for": (
        "tests/sim/test_catalog_lock.py::test_an_alter_table_that_waits_for_rows_holds_no_catalog_lock"
    ),
    "store-installed-over-a-longer-log": f"{_SCRIPT}[r25_store_over_a_longer_log]",
    "members-change-before-an-own-entry": (
        f"{_MEMBERS}::test_members_do_not_change_before_the_leaders_first_entry_is_chosen[raft]"
    ),
    "members-change-twice-at-once": f"{_MEMBERS}::test_a_change_is_refused_until_the_previous_one_is_chosen[paxos]",
    "members-never-chosen-outlive-a-store": f"{_MEMBERS}::test_installing_a_store_discards_an_unchosen_change[raft]",
    "candidate-outlives-a-store": f"{_MEMBERS}::test_a_candidate_stops_counting_itself_when_a_store_removes_it[raft]",
    "learner-counts-as-a-voter": f"{_MEMBERS}::test_a_learner_catches_up_and_does_not_count_for_a_majority[raft]",
    "removed-member-comes-back": f"{_MEMBERS}::test_a_removed_node_cannot_rejoin[raft]",
    "leader-removes-itself": f"{_MEMBERS}::test_an_unsafe_change_is_refused[raft-without the leader]",
    "members-found-in-phase-1-not-asked": (
        f"{_MEMBERS}::test_a_candidate_that_finds_newer_members_needs_a_majority_of_them[paxos]"
    ),
    "node-gone-while-others-are-not-heard-of": (
        "tests/runtime/test_placement.py::test_a_node_is_not_free_until_every_group_has_reported_with_the_current_roster"
    ),
    "error-of-a-row-that-is-not-named": (
        "tests/core/txn/test_locks_cover.py::test_a_row_that_is_not_locked_gives_no_error[two lists]"
    ),
    "members-not-in-the-store": "tests/core/txn/test_decisions.py::test_members_are_in_the_store_when_it_is_flushed",
    "store-sent-only-by-who-serves": (
        "tests/runtime/test_transfer.py::test_a_leader_sends_its_store_to_a_laggard_before_it_serves"
    ),
    "store-half-sent-is-not-begun-anew": (
        "tests/core/test_transfer.py::test_a_transfer_unknown_to_the_laggard_starts_over"
    ),
    "row-locks-do-not-wait-for-the-prepared": (
        "tests/core/txn/test_row_locks.py::test_the_wait_for_a_prepared_transaction_is_limited"
    ),
    "cut-change-of-members-still-counts": f"{_MEMBERS}::test_an_overwritten_change_has_no_effect[raft]",
    "fate-told-by-the-gateway-before-the-home": (
        "tests/runtime/test_fates.py::test_a_fate_that_the_home_knows_needs_no_gateway[committed]"
    ),
    "closed-without-a-round": (
        "tests/core/txn/test_closed.py::test_a_closed_timestamp_is_reported_unchanged_after_a_new_round"
    ),
    "follower-reads-another-version": (
        "tests/core/txn/test_closed.py::test_a_follower_reads_a_table_only_by_the_definition_that_held_then_or_a_newer_one"
    ),
    "age-of-what-is-closed-counted-from-its-answer": (
        "tests/runtime/test_follower_reads.py::test_staleness_counts_from_before_the_timestamp_was_requested"
    ),
    "unknown-end-told-as-an-abort": (
        "tests/runtime/test_one_shot.py::test_only_a_final_outcome_that_no_home_knows_is_kept[the commit was asked for]"
    ),
    "commit-forgotten-before-it-is-done": (
        "tests/core/txn/test_coordinator.py::test_a_decision_is_kept_until_all_participants_have_it_however_old"
    ),
    "held-for-ever-by-a-lost-gateway": (
        "tests/core/txn/test_interactive.py::test_a_transaction_with_a_silent_gateway_is_aborted"
    ),
    "other-shards-keep-a-step-that-failed": (
        "tests/core/txn/test_session.py::test_the_next_step_names_the_step_that_each_shard_must_keep"
    ),
    "forgotten-commit-counts-as-aborted": (
        "tests/sim/test_outdated.py::test_a_gateway_that_sleeps_until_its_commit_is_forgotten_does_not_commit_again"
    ),
    "outdated-id-decided": (
        "tests/sim/test_outdated.py::test_an_outdated_interactive_transaction_fails_and_keeps_its_age"
    ),
    "end-that-waits-is-never-proposed": (
        "tests/core/txn/test_ends.py::test_a_delayed_end_is_proposed_at_the_next_tick"
    ),
    "id-dated-by-an-old-value": (
        "tests/sim/test_outdated.py::test_an_id_gets_a_fresh_timestamp_after_a_long_idle_time"
    ),
    "store-that-has-fallen-back-leads": (
        "tests/sim/test_stopped.py::test_a_follower_whose_store_has_fallen_back_does_not_lead[7]"
    ),
    "one-page-a-drain": (
        "tests/core/paxos/test_scripts.py::test_a_script_produces_its_recorded_output[p17_pages_of_phase_1]"
    ),
    "part-of-a-batch-left-behind": (
        "tests/storage/test_journal_room.py::test_a_partly_written_batch_is_completed_in_place"
    ),
    "damage-taken-for-a-fault-of-the-statement": (
        "tests/storage/test_damage.py::test_every_read_of_a_damaged_page_fails[evaluated]"
    ),
    "newest-segment-is-not-missed": (
        "tests/storage/test_journal.py::test_a_missing_segment_is_corrupt_until_it_is_back[3]"
    ),
    "minority-counts-as-right": (
        "tests/runtime/test_comparison.py::test_only_a_replica_that_differs_from_a_majority_is_notified[digests4-told4-False]"
    ),
    "replica-without-its-store-stands": (
        "tests/contract/test_lost_store.py::test_a_replica_without_a_store_votes_but_never_leads[raft]"
    ),
    "store-from-before-the-own-log-taken": (
        "tests/runtime/test_transfer.py"
        "::test_a_replica_that_lost_its_store_asks_the_leader_and_refuses_one_that_is_too_old"
    ),
    "segments-wait-for-all-that-is-applied": (
        "tests/runtime/test_compaction.py::test_under_load_a_log_compacts_to_free_the_oldest_segment"
    ),
    "removed-leader-just-stops": ("tests/core/paxos/test_paxos.py::test_a_removed_leader_asks_a_voter_to_take_over"),
    "read-waits-for-a-round-that-runs": (
        "tests/contract/test_replicated_log.py::test_answers_to_an_earlier_round_do_not_confirm_a_read[paxos]"
    ),
    "read-index-not-waited-for": (
        "tests/contract/test_replicated_log.py"
        "::test_a_read_waits_for_the_leaders_slow_disk_if_others_have_applied_more[paxos]"
    ),
    "transfer-given-up-within-its-term": (
        "tests/contract/test_replicated_log_faults.py"
        "::test_a_failed_handover_that_refused_a_proposal_ends_the_epoch[raft]"
    ),
    "removed-are-told-before-it-is-settled": (
        f"{_MEMBERS}::test_a_removed_node_is_not_needed_once_the_change_is_settled[paxos]"
    ),
}

# The check that was written for a bug must find it, even if another check fails on an earlier seed.
FOUND_BY = {
    "follower-read-older-than-wanted": ("6 bounded staleness",),
    "images-lock-full-keys-only": ("11 locks",),
    "key-read-without-its-lock": ("17 dependencies",),
    "large-statement-under-an-intention": ("11 locks",),
    "later-one-shot-counts-as-older": ("19 ages",),
    "locks-released-when-appended": ("11 locks",),
    "new-key-not-locked": ("11 locks",),
    "oracle-follows-one-clock": ("14 oracle beside the clocks",),
    "predicate-of-every-shard-under-an-intention": ("17 dependencies",),
    "predicate-under-an-intention": ("18 serial order of a few",),
    "prefix-under-an-intention": ("18 serial order of a few",),
    "session-token-ignored": ("6 bounded staleness",),
    "snapshot-below-the-horizon": ("5 same snapshot",),
    "wound-is-not-heeded": ("13 wait graph",),
    "wound-is-not-repeated": ("13 wait graph",),
    "wound-is-not-told-to-the-gateway": ("13 wait graph",),
}

# This runs in the copy. It prints [seed, invariant, violation] for the first seed that fails one of the named checks,
# or any check if none is named.
SEARCH = """
import json, sys
from tests.sim.simulation import simulate
for seed in json.loads(sys.argv[1]):
    report = simulate(seed)
    if report.violation and report.invariant in (sys.argv[2:] or [report.invariant]):
        print(json.dumps([seed, report.invariant, report.violation]))
        break
"""


@dataclass(frozen=True)
class Find:
    """The result of a hunt. `seed` is -1 if the bug was not found."""

    bug: str
    seed: int
    invariant: str
    words: str


def copy_with(patch: Path, directory: Path) -> Path:
    """Copies FOLDERS into `directory` and applies the patch there."""
    ignored = shutil.ignore_patterns("__pycache__")
    for folder in FOLDERS:
        shutil.copytree(ROOT / folder, directory / folder, ignore=ignored)
    for file in ("__init__.py", "mirror.py"):
        shutil.copy(ROOT / "tests" / file, directory / "tests")
    apply(patch, directory)
    return directory


def apply(patch: Path, directory: Path, *options: str) -> None:
    """Applies the patch, or raises AssertionError if it does not fit exactly."""
    command = ["patch", "--strip=1", "--fuzz=0", "--forward", "--batch", f"--directory={directory}", f"--input={patch}"]
    done = subprocess.run([*command, *options], capture_output=True, text=True, check=False)
    if done.returncode:
        raise AssertionError(f"{patch.name} no longer applies: {done.stdout}{done.stderr}")


def hunt(patch: Path, seeds: int = SEEDS) -> Find:
    """Returns the first of that many seeds that fails. If FOUND_BY names checks, only those count.

    A bug whose name begins with "shop" gets the seeds of that profile, and one that begins with "spill" gets the seeds
    that spill. A bug in PLAYED runs its test instead, and is reported with seed 0 if that test fails.
    """
    with tempfile.TemporaryDirectory() as name:
        code = copy_with(patch, Path(name))
        if patch.stem in PLAYED:
            return _play(patch, code)
        special = {"shop": traffic.BUSY, "spills": spills.SEEDS}
        tried = list(special.get(patch.stem.partition("-")[0], range(seeds))[:seeds])
        command = [sys.executable, "-B", "-c", SEARCH, str(tried), *FOUND_BY.get(patch.stem, ())]
        done = subprocess.run(command, cwd=code, capture_output=True, text=True, check=False)
    if done.returncode:
        raise AssertionError(f"{patch.name}: the search itself failed:\n{done.stderr[-2000:]}")
    if not done.stdout.strip():
        return Find(patch.stem, -1, "", "")
    seed, invariant, words = json.loads(done.stdout.splitlines()[-1])
    return Find(patch.stem, seed, invariant, words)


def _play(patch: Path, code: Path) -> Find:
    """Runs the bug's test on the copy. Only a failed assertion or a violated invariant counts as finding the bug."""
    test = PLAYED[patch.stem]
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "no:django", test]
    done = subprocess.run(command, cwd=code, capture_output=True, text=True, check=False)
    if done.returncode == 0 and "1 passed" in done.stdout:
        return Find(patch.stem, -1, "", "")
    signs = ("AssertionError", "E       assert ", "DID NOT RAISE", "tests.sim.truth.Violation: ")
    asserted = any(words in done.stdout for words in signs)
    if done.returncode != 1 or "1 failed" not in done.stdout or not asserted:
        raise AssertionError(f"{patch.name}: {test} itself failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return Find(patch.stem, 0, "played", test.partition("::")[2])
