"""The worker carries out an operator's REST command at most once."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from kombu.exceptions import OperationalError

from monitoring.server.models import CommandState, Operation, QueuedCommand
from monitoring.server.operations import audit, tasks
from monitoring.server.operations.tasks import run_admin_command
from tests.support.fake_api import FakeCluster
from txstore.errors import Forbidden, OutcomeUnknown, Unavailable
from txstore.protocol.requests import NodeRemovals


@pytest.fixture(autouse=True)
def olga() -> User:
    user = User.objects.create_user("olga")
    user.groups.add(Group.objects.get(name="operators"))
    return user


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Collects the ids of the commands that wait for a worker, and makes each command time out at once."""
    found: list[int] = []
    monkeypatch.setattr(run_admin_command, "apply_async", lambda args, retry: found.extend(args))
    monkeypatch.setattr(tasks, "ROUND_TRIP_S", 0.0)
    return found


def submit() -> Any:
    return tasks.run_in_worker(audit.replace_node, [2, 4], "olga", "REST", 0.01)


def test_an_answer_comes_back_as_the_cluster_gave_it(cluster: FakeCluster) -> None:
    assert submit() == NodeRemovals({2: 4}, [])
    assert Operation.objects.get().what == "replace-node n2 n4"
    assert not QueuedCommand.objects.exists()


def test_a_command_that_no_worker_takes_is_withdrawn(cluster: FakeCluster, sent: list[int]) -> None:
    with pytest.raises(Unavailable, match="nothing was done"):
        submit()
    tasks.execute(*sent)  # the worker arrives too late
    assert cluster.calls == []
    assert not Operation.objects.exists()


def test_a_message_names_a_command_by_a_whole_number() -> None:
    with pytest.raises(TypeError):
        run_admin_command.apply(args=[Decimal("1e9999999")]).get()


def test_an_unreachable_broker_counts_as_no_worker(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(args: list[int], retry: bool) -> None:
        raise OperationalError("the broker does not answer")

    monkeypatch.setattr(run_admin_command, "apply_async", fail)
    with pytest.raises(Unavailable, match="nothing was done"):
        submit()


def test_a_command_that_times_out_while_running_has_an_unknown_outcome(
    cluster: FakeCluster, sent: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = QueuedCommand.objects.filter
    monkeypatch.setattr(
        run_admin_command, "apply_async", lambda args, retry: begin(pk=args[0]).update(state=CommandState.BEGUN)
    )
    with pytest.raises(OutcomeUnknown, match="began this command"):
        submit()


def test_a_duplicate_message_runs_the_command_once(cluster: FakeCluster, sent: list[int]) -> None:
    row = QueuedCommand.objects.create(
        what='{"order":"add_node","arguments":[4],"by":"olga","via":"REST","timeout":null}'
    )
    for _ in range(2):
        tasks.execute(row.pk)
    assert cluster.calls == [("add_node", 4)]


@pytest.mark.parametrize(
    ("by", "command"), [("nobody", "add_node"), ("alice", "add_node"), ("olga", "resolve"), ("olga", "_logged")]
)
def test_the_worker_checks_permissions_itself(cluster: FakeCluster, by: str, command: str) -> None:
    User.objects.create_user("alice")
    row = QueuedCommand.objects.create(
        what=f'{{"order":"{command}","arguments":[4],"by":"{by}","via":"REST","timeout":null}}'
    )
    tasks.execute(row.pk)
    row.refresh_from_db()
    assert row.state == CommandState.FAILED
    assert "forbidden" in row.answer
    assert cluster.calls == []


def test_a_former_operator_is_refused(cluster: FakeCluster, olga: User) -> None:
    olga.groups.clear()
    with pytest.raises(Forbidden, match="olga may not do this"):
        submit()
