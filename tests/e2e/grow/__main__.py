"""Takes real processes from 3 nodes and 6 shards to 7 nodes and 24 shards, and back to 3 nodes (`make grow`).

A Django application, the history checker, a feed and an archiver run all the time, and nodes get kill -9 in the middle
of splits and moves. If anything is lost or doubled, or the data is uneven, the exit status is 1 and the data is kept.
Times are only printed, because they depend on the machine.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import mean, median
from typing import TYPE_CHECKING, Any

import django
from django.conf import settings

from monitoring.checks.base import StatusPoll
from monitoring.checks.rules import GroupLeader, ReplicaLag
from monitoring.checks.states import is_bad
from monitoring.server.operations import placement
from tests.e2e.grow.workloads import Backup, Counters, Feed, Histories, repeating
from tests.support.cluster import LocalCluster, keep_on_failure
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.protocol.placement import GroupMoveInfo, GroupMoveKind, PlacementView

if TYPE_CHECKING:
    from tests.e2e.grow.shop import Shop

# Retired shards are deleted during the run.
CONSTANTS = dict.fromkeys(("history_kept_ms", "outcomes_kept_ms", "txn_age_max_ms"), 60_000)
LEAVING = (1, 2, 4, 5)
SLOW_COPY_BYTES_PER_S = 256 << 10  # a kill can then hit a copy
MAX_DEVIATION = 0.2
WAIT_S = 600
POLL_S = 0.2
DOWN_S = 1.0


class Growth:
    """Gives the operator's orders, and kills nodes."""

    def __init__(self, cluster: LocalCluster, operator: Cluster, counters: Counters) -> None:
        self.errors: dict[str, Counter[str]] = {}  # what the application saw in each stage
        self._cluster = cluster
        self._operator = operator
        self._counters = counters
        self._began_at = time.monotonic()
        self._stage("3 nodes with 6 shards")

    def run(self) -> None:
        self._stage("6 undisturbed splits")
        with self._counting_alarms():
            self._split_undisturbed()
        self._stage("a node joins undisturbed")
        with self._counting_alarms():
            self._cluster.add_nodes(4)
            self._settle()
        self._stage("3 nodes join, with kills")
        self._move_with_kills(lambda: self._cluster.add_nodes(5, 6, 7))
        self._stage("12 splits, with kills")
        self._split_with_kills()
        self._check_balance(nodes=7, shards=24)
        self._stage("4 nodes leave, with kills")
        self._move_with_kills(self._leave)
        for node in LEAVING:
            self._cluster.wait_exit(node)
        self._check_balance(nodes=3, shards=24)
        self._stage("the retired shards are deleted")
        with self._counting_alarms():
            self._wait(lambda view: not any(group.is_retired for group in view.groups))

    def on_error(self, message: str) -> None:
        self._stage_errors[message] += 1

    def _stage(self, name: str) -> None:
        self._stage_errors = self.errors[name] = Counter[str]()
        self._say(name)

    def _say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began_at:4.0f} s  {text}", flush=True)

    def _wait(self, condition: Callable[[PlacementView], Any]) -> Any:
        deadline = time.monotonic() + WAIT_S
        while not (found := condition(view := self._operator.placement())):
            assert not self._cluster.crashes, self._cluster.crashes
            assert time.monotonic() < deadline, f"waited {WAIT_S} s in vain: {view}"
            time.sleep(POLL_S)
        return found

    def _settle(self) -> PlacementView:
        self._cluster.wait_ready()
        settled: PlacementView = self._wait(lambda view: view.is_settled and view)
        return settled

    @contextmanager
    def _counting_alarms(self) -> Iterator[None]:
        """Prints the bad samples of health checks. A busy machine can cause some, so they fail nothing."""

        def check() -> None:
            poll = StatusPoll(self._operator.status())
            found = [*GroupLeader().evaluate(poll, {}), *ReplicaLag().evaluate(poll, {})]
            runs.append([each.message for each in found if is_bad(each.state)])

        runs: list[list[str]] = []
        with repeating(check, 0.5):
            yield
        alarms = [message for each in runs for message in each]
        self._say("; ".join([f"  {len(runs)} runs of the health checks had {len(alarms)} bad samples", *alarms]))

    def _kill(self, node: int, moment: str) -> None:
        self._cluster.kill(node)
        self._say(f"  kill -9 of n{node}, {moment}")
        time.sleep(DOWN_S)
        self._cluster.start(node)

    def _split_undisturbed(self) -> None:
        """The balancer is paused, so that no handover is mistaken for the pause of a split."""
        self._operator.configure_balancer(is_paused=True)
        writes = []
        for shard in _live_shards(self._settle()):
            with self._counters.writing_to(shard) as seconds:
                self._operator.split_shard(shard)
                assert shard not in _live_shards(self._settle()), f"the split of {shard} was cancelled"
            writes.append(seconds)
        self._operator.configure_balancer(is_paused=False)
        pauses = ", ".join(f"{max(each):.2f}" for each in writes)
        usual = median(one for each in writes for one in each)
        self._say(f"  the longest write of each took {pauses} s (target: 1 s), and the median write {usual:.3f} s")

    def _split_with_kills(self) -> None:
        """Four shards split at a time. The kills come before, at and after the log entry of the last one's split."""
        self._operator.configure_balancer(is_paused=True)
        shards = _live_shards(self._settle())
        for turn, (role, is_logged) in enumerate([("leader", False), ("leader", True), ("follower", True)]):
            for shard in shards[turn::3]:
                view = self._operator.split_shard(shard)
            (group,) = [each for each in view.groups if each.group == shard]
            victim = next(node for node in group.voters if (node == group.leader) == (role == "leader"))
            self._kill(victim, f"a {role} of {shard}, {self._wait_for_split(victim, shard, is_logged)}")
            self._settle()
        self._operator.configure_balancer(is_paused=False)

    def _wait_for_split(self, node: int, shard: str, is_logged: bool) -> str:
        """Returns the moment that it has hit. It looks at the node, because the balancer's view is seconds behind."""

        def moment() -> str:
            if not is_logged and any(self._cluster.data_dir(node).glob(f"data/*/{shard}.split-*")):
                return "while it builds the children"
            retired = [each["group"] for each in client.status(wide=False)["groups"] if each["retired"]]
            return "just after it has applied the split" if shard in retired else ""

        with self._cluster.client(node) as client:
            return str(eventually(moment, f"{shard} does not split"))

    def _leave(self) -> None:
        for node in LEAVING:
            self._cluster.mark_removed(node)
            self._operator.remove_node(node)

    def _move_with_kills(self, order: Callable[[], None]) -> None:
        """Kills the receiver of a copy, then the sender of one, and then the balancer."""
        rate = self._operator.placement().settings.copy_bytes_per_s
        self._operator.configure_balancer(copy_bytes_per_s=SLOW_COPY_BYTES_PER_S)
        order()
        for role in ("receiver", "sender", "balancer"):
            move, leaders = self._wait(_running_copy)
            victims = {"receiver": move.target, "sender": leaders[move.group], "balancer": leaders["s0"]}
            self._kill(victims[role], f"the {role}, at: {placement.title(move)}, {placement.progress(move)}")
            self._cluster.wait_ready()
        self._operator.configure_balancer(copy_bytes_per_s=rate)
        self._settle()

    def _check_balance(self, nodes: int, shards: int) -> None:
        view = self._settle()
        assert (len(view.nodes), len(_live_shards(view))) == (nodes, shards), view
        assert all(len(group.voters) == 3 for group in view.groups), view
        average = mean(each.used_bytes for each in view.nodes)
        self._say(f"  at rest with {nodes} nodes and {shards} shards, after {max(m.id for m in view.moves)} moves:")
        for each in view.nodes:
            data = f"{each.used_bytes / (1 << 20):.1f} MiB, {each.used_bytes / average - 1:+.0%} against the mean"
            self._say(f"    n{each.node}: {data}; {each.replicas} replicas, of which {each.leaders} lead")
        assert all(abs(each.used_bytes / average - 1) <= MAX_DEVIATION for each in view.nodes), "the data is uneven"


def _live_shards(view: PlacementView) -> list[str]:
    return [group.group for group in view.groups if group.slots and not group.is_retired]


def _running_copy(view: PlacementView) -> tuple[GroupMoveInfo, dict[str, int]] | None:
    """Returns a move that copies, and the leader of each group. It waits for all nodes, to kill one at a time."""
    assert not view.is_settled, "the moves have ended before all kills"
    copying = [
        move
        for move in placement.running(view)
        if move.kind == GroupMoveKind.MOVE and move.copied_bytes < move.total_bytes
    ]
    if not copying or any(each.down_ms for each in view.nodes):
        return None
    return copying[0], {group.group: group.leader for group in view.groups}


def _open_shop(server: SqlServer, report_error: Callable[[str], None]) -> Shop:
    options = {name.removeprefix("db").upper(): value for name, value in server.options().items()}
    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **options}},
        INSTALLED_APPS=["tests.e2e.grow"],
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
    )
    django.setup()
    from tests.e2e.grow.shop import Shop

    return Shop(report_error)


def _add_ballast(client: Cluster, mib: int) -> None:
    client.execute("CREATE TABLE grow_ballast (id bigint PRIMARY KEY, body text)")
    insert = (
        "INSERT INTO grow_ballast SELECT n, repeat(md5(n::text), 120) FROM generate_series($1::int, $1::int + 255) n"
    )
    for at in range(mib):
        client.execute(insert, [256 * at])


def run(directory: Path, mib: int, pause_s: float) -> int:
    with ExitStack() as stack:
        server = stack.enter_context(serve_sql(directory / "cluster", constants=CONSTANTS, restart_s=None))
        client = stack.enter_context(server.cluster.client())
        _add_ballast(client, mib)
        counters = Counters(client, rows=60)
        growth = Growth(server.cluster, stack.enter_context(server.cluster.operator()), counters)
        shop = _open_shop(server, growth.on_error)
        histories = Histories(client)
        feed = Feed(client, "grow_order")
        backup = stack.enter_context(closing(Backup(server.cluster, client, directory)))
        with repeating(shop.step, pause_s), repeating(histories.step, pause_s), repeating(feed.step, 1.0):
            growth.run()
        for stage, errors in growth.errors.items():
            print(f"errors that the application saw ({stage}): {errors.total()}")
            for message, count in errors.most_common():
                print(f"  {count} x {message}")
        for workload in (shop, counters, histories, feed, backup):
            print(f"{type(workload).__name__}: {workload.verify()}", flush=True)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=12, help="the size of a table that only lies there (%(default)s)")
    parser.add_argument("--pause", type=float, default=0.2, help="seconds between transactions (%(default)s)")
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="grow-"))
    return keep_on_failure(directory, lambda: run(directory, arguments.mib, arguments.pause))


if __name__ == "__main__":
    sys.exit(main())
