"""Tests safety during random schedules, and liveness after them. `python -m tests.nodes.core.contract` runs more."""

from __future__ import annotations

import pytest

from nodes.core.paxos.replica import PaxosReplica
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import ReplicatedLog
from tests.nodes.core.contract.changing_members import ChangingMembers
from tests.nodes.core.contract.random_schedule import RandomSchedule

OFFSETS = [*range(20), *(pytest.param(each, marks=pytest.mark.long) for each in range(20, 60))]
# These seeds found bugs. In 4479, a node recovered its own removal, compacted its log and crashed, while the others
# needed its store. In 501828, a removed node held an unchosen change, and so ignored its removal.
REGRESSION_SEEDS = (4_479, 501_828)


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", OFFSETS)
@pytest.mark.parametrize("core", [PaxosReplica, RaftReplica], ids=["paxos", "raft"])
def test_no_schedule_breaks_the_log(core: type[ReplicatedLog], seed: int, offset: int) -> None:
    RandomSchedule(core, seed + offset).run(steps=1_000)


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", OFFSETS)
@pytest.mark.parametrize("core", [PaxosReplica, RaftReplica], ids=["paxos", "raft"])
def test_no_change_of_members_breaks_the_log(core: type[ReplicatedLog], seed: int, offset: int) -> None:
    ChangingMembers(core, seed + offset).run(steps=1_000)


@pytest.mark.parametrize("failed_seed", REGRESSION_SEEDS)
@pytest.mark.parametrize("core", [PaxosReplica, RaftReplica], ids=["paxos", "raft"])
def test_a_schedule_that_once_found_a_bug_passes(core: type[ReplicatedLog], failed_seed: int) -> None:
    ChangingMembers(core, failed_seed).run(steps=1_000)
