"""Tests safety during random schedules, and liveness after them. `SCHEDULES=n` runs more. Test ids show the seed."""

from __future__ import annotations

import os

import pytest

from nodes.core.paxos.replica import PaxosReplica
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import ReplicatedLog
from tests.contract.changing_members import ChangingMembers
from tests.contract.random_schedule import RandomSchedule

SCHEDULES = int(os.environ.get("SCHEDULES", "60"))
# These seeds found bugs. In 4479, a node recovered its own removal, compacted its log and crashed, while the others
# needed its store. In 501828, a removed node held an unchosen change, and so ignored its removal.
FOUND = (4_479, 501_828)


@pytest.mark.parametrize("seed", range(SCHEDULES))
@pytest.mark.parametrize("core", [PaxosReplica, RaftReplica], ids=["paxos", "raft"])
def test_no_schedule_breaks_the_log(core: type[ReplicatedLog], seed: int) -> None:
    RandomSchedule(core, seed).run(steps=1_000)


@pytest.mark.parametrize("seed", [*range(SCHEDULES), *FOUND])
@pytest.mark.parametrize("core", [PaxosReplica, RaftReplica], ids=["paxos", "raft"])
def test_no_change_of_members_breaks_the_log(core: type[ReplicatedLog], seed: int) -> None:
    ChangingMembers(core, seed).run(steps=1_000)
