"""Tests `distributed_atomic` on two PostgreSQL servers and a real cluster: commits, refusals and crashes."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from types import ModuleType

import pytest

from tests.e2e.databases import atomic_cases, atomic_copies, atomic_effects, atomic_failures, atomic_locks
from tests.e2e.databases.atomic_testbed import AtomicTestbed
from tests.support.atomic_worker import STEPS
from tests.support.cluster import ROOT, LocalCluster
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S

ESSENTIAL = (
    atomic_cases.all_take_part,
    atomic_cases.an_exception_undoes_all,
    atomic_cases.an_inner_block_undoes_only_its_own_changes,
    atomic_cases.a_deadlock_between_databases_ends,
    atomic_effects.a_lock_lasts_until_the_other_database_has_committed,
    atomic_effects.a_notification_is_sent_only_after_the_commit,
    atomic_locks.a_lock_in_the_store_guards_a_database,
    atomic_locks.a_lock_outside_the_block_outlasts_a_killed_holder,
)


@pytest.fixture(scope="module")
def testbed(local_cluster: LocalCluster) -> Iterator[AtomicTestbed]:
    with AtomicTestbed(local_cluster, bare=True) as testbed:
        yield testbed


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("with_store", "steps", "first"), [(True, STEPS[1::3], 40), long(False, STEPS, 1), long(True, STEPS, 20)]
)
def test_a_process_that_dies_at_any_step_leaves_all_or_nothing(
    testbed: AtomicTestbed, with_store: bool, steps: tuple[str, ...], first: int
) -> None:
    """Each process uses its own account, and another process resolves their transactions."""
    testbed.recovery.kill()  # it would abort a process that is only slow
    dying = [
        testbed.program(seed=number, account=number, die_at=step, store=with_store)
        for number, step in enumerate(steps, first)
    ]
    output = {program.communicate(timeout=TIMEOUT_S)[0]: program.returncode for program in dying}
    testbed.recovery = testbed.program(recovery=True)
    assert output == {f"died {step}\n": -9 for step in steps}
    print("settled after", testbed.wait_resolved(TIMEOUT_S))
    for number, step in enumerate(steps, first):
        is_decided = STEPS.index(step) > STEPS.index("before the decision")
        assert sorted(testbed.changes(number)) == ([-1, 1] if is_decided else [0, 0]), step


@pytest.mark.parametrize(
    ("module", "case"),
    [
        (each, case.__name__) if case in ESSENTIAL else long(each, case.__name__)
        for each in (atomic_cases, atomic_failures, atomic_effects, atomic_copies, atomic_locks)
        for case in each.CASES
    ],
)
def test_each_case_passes_and_leaves_nothing_prepared(testbed: AtomicTestbed, module: ModuleType, case: str) -> None:
    command = [sys.executable, "-m", module.__name__, case, json.dumps(testbed.settings())]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, ""), done.stdout + done.stderr
    assert testbed.prepared() == []
