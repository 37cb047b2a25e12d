"""Runs a simulated cluster in which only messages take time, all the same, and only the test causes faults.

So a script does not depend on a seed, and the time of a call counts its sequential round trips. n1 leads `c1` and `s0`,
n2 leads `s1`, and n3 leads `s2`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property, partial
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from nodes.constants import Constants
from nodes.messages import SplitRequest, peer_codec
from nodes.sql.shard_map import ShardMap
from tests.sim.env.cluster import NODES, SimCluster, SimProcess
from tests.sim.env.stores import SimEngine
from tests.sim.env.timeline import MS, SECOND
from tests.sim.workloads.operations import as_received
from txstore.errors import StoreError
from txstore.protocol import ids, roles
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Isolation, Request, Statement

HOP = 1  # microseconds, so that no tick falls into a statement
USER = 7  # has the role app
OTHER_USERS = {"owner": 17, "leaver": 18, "third": 19}
ADMIN_USER = 20
Call = Callable[[Callable[[Any], None]], Any]


def roles_sql(old_version: int = 0, is_member: bool = True) -> str:
    """Returns the statement that sets the roles: app, a group staff of which it may be a member, and the other users.

    All simulated clusters share one PostgreSQL, which knows roles by their version. So all tests need the same ones.
    """
    staff = roles.Role(roles.FIRST_USER + USER + 1, "staff")
    app = roles.Role(roles.FIRST_USER + USER, "app", (staff.id,) if is_member else (), may_log_in=True)
    others = [
        roles.Role(roles.FIRST_USER + id, name, may_log_in=True, may_create_databases=True)
        for name, id in OTHER_USERS.items()
    ]
    admin = roles.Role(roles.FIRST_USER + ADMIN_USER, "admin", (roles.ADMIN,), may_log_in=True, is_superuser=True)
    return roles.system_statement(roles.SET_ROLES, (old_version, (*roles.BUILT_IN, app, staff, *others, admin)))


class LockstepCluster(SimCluster):
    """Messages between nodes are lost if their type is in `dropped`, and arrive twice if it is in `doubled`."""

    dropped: tuple[type, ...] = ()
    doubled: tuple[type, ...] = ()
    frames = 0  # counts what the nodes have sent to each other; each frame has one or more messages

    @cached_property
    def sent(self) -> Counter[tuple[int, type]]:
        """Counts the messages by their target's code and their type."""
        return Counter()

    def post(self, delay: int, sender: int, peer: int, data: bytes, label: str = "") -> None:
        items = [item for item in peer_codec.decode(data) if not isinstance(item[1], self.dropped)]
        items += [item for item in items if isinstance(item[1], self.doubled)]
        self.frames += 1
        self.sent.update((code, type(message)) for code, message in items)
        super().post(HOP, sender, peer, peer_codec.encode(items), label)

    def isolate(self, node: int, group: str) -> None:
        """Cuts a replica off from its group, and stops its timers, so that it never notices."""
        code = ids.group_code(group)
        self.network_faults.cut_logs |= {(*pair, code) for peer in NODES for pair in ((node, peer), (peer, node))}
        self.drivers()[node - 1].groups[code].tick = lambda clock_ms: None  # type: ignore[method-assign]

    @contextmanager
    def without_ticks(self) -> Iterator[None]:
        with ExitStack() as stack:
            for driver in self.drivers():
                stack.enter_context(patch.object(driver, "tick", lambda: None))
            yield

    def keep_busy(self, node: int, duration: int) -> None:
        """Holds the node's event loop in one pass, in which it takes a step every 50 ms."""
        driver = self.drivers()[node - 1]
        self.pause(node, duration)
        for delay in range(0, duration, 50 * MS):
            self.timeline.at(delay, driver.on_progress)

    def leader_of(self, group: str) -> Any:
        """Returns the replica that serves in the newest epoch, or None."""
        replicas = [each for driver in self.drivers() for each in driver.groups.values() if each.group == group]
        return max([each for each in replicas if each.served_epoch], key=lambda each: each.served_epoch, default=None)

    def run_until(self, condition: Callable[[], Any], step: int = 10 * MS) -> None:
        deadline = self.timeline.now + 60 * SECOND
        while not condition():
            assert self.timeline.now < deadline, "it has not happened within a minute"
            self.run(step)

    def crash_during(self, call: Call, hops: int, victims: Iterable[int]) -> Any:
        """Makes a call, cuts the power of the nodes after that many hops, and lets the cluster recover.

        Returns the answer if it has come before the crash, or else None.
        """
        responses = list[Any]()
        call(responses.append)
        for driver in self.drivers():
            driver.wake()
        self.run(hops * HOP)
        response = responses[0] if responses else None
        for node in victims:
            self.crash(node, power=True)
        for node in self.nodes:
            self.start(node)
        self.run(3 * SECOND)
        return response

    def request_split(self, shard: str, is_ordered: bool = True) -> None:
        self.drivers()[0].to_leader(shard, SplitRequest(is_ordered))

    def split(self, shard: str) -> None:
        """Returns when both children serve, and all running replicas have their stores."""
        children = ShardMap(self.cluster_identity.shards).children_of(ids.group_code(shard))

        def is_done() -> bool:
            self.request_split(shard)
            is_waiting = any(each.stop_reason for driver in self.drivers() for each in driver.groups.values())
            return not is_waiting and all(self.leader_of(f"s{each}") for each in children)

        self.run_until(is_done, 100 * MS)

    def delete(self, shard: str) -> None:
        """Deletes a retired shard, whether it has expired or not."""
        members = self.leader_of("s0").configuration.members
        deleted = members.membership.deleted | {ids.group_code(shard): self.leader_of(shard).machine.state.split.ts}
        self.leader_of("s0").reconfigure(replace(members, membership=replace(members.membership, deleted=deleted)))
        self.run_until(lambda: not any(shard in node.stores.live for node in self.nodes.values()))

    def depose(self, group: str) -> int:
        """Lets the others elect a new leader, and returns the old one, which still believes that it leads."""
        old = self.drivers()[0].leader_of(group)
        self.isolate(old, group)
        while sum(driver.groups[ids.group_code(group)].served_epoch > 0 for driver in self.drivers()) < 2:
            self.run(100 * MS)
        return old


@contextmanager
def lockstep(*setup: str, nodes: int = 3, shards: int = 2, **constants: int) -> Iterator[LockstepCluster]:
    later = SimProcess.later
    initial = tuple(range(1, nodes + 1))
    with (
        patch.object(SimProcess, "later", lambda self, delay, callback: later(self, 0, callback)),
        patch.object(SimEngine, "has_quick_scans", True),
        closing(
            LockstepCluster(7, shards, lambda process: None, constants=Constants(**constants), initial=initial)
        ) as cluster,
    ):
        cluster.run(SECOND)
        client = Client(cluster, 1)
        assert [client.driver.leader_of(group) for group in ("c1", "s1", "s2")] == [1, 2, 3 if shards > 1 else 0]
        for sql in setup:
            client.rounds(sql)
        cluster.run(200 * MS)  # every node gets the catalog
        yield cluster


class Client:
    """Uses the gateway of one node. `response` is the answer to the last call."""

    def __init__(self, cluster: LockstepCluster, node: int, user: int = 0) -> None:
        self.cluster = cluster
        self.isolation = Isolation.SERIALIZABLE
        self.user = user
        self.driver = cluster.drivers()[node - 1]
        self.response: Any = None

    def request(self, sql: str, *params: Any, needs_snapshot_ts: bool = False, timeout_ms: int = 300) -> Call:
        statement = Statement(sql, list(params), isolation=self.isolation)
        request = Request([statement], timeout_ms, needs_snapshot_ts=needs_snapshot_ts)
        return partial(self.driver.gateway.submit, request, self.user, False, b"", lambda id: None)

    def rows(self, sql: str, *params: Any, **options: Any) -> Any:
        """Returns the rows of a statement, or the code of its error."""
        self.call(self.request(sql, *params, **options))
        return self.response.info.code if isinstance(self.response, StoreError) else self.response.results[0].rows

    def rounds(self, sql: str, *params: Any, **options: Any) -> float:
        """Returns the round trips of a statement, which must succeed."""
        return self.rounds_of(self.request(sql, *params, timeout_ms=5_000, **options))

    def txn_rounds(self, sql: str, *params: Any) -> list[float]:
        """Returns the round trips of BEGIN, of the statement, and of COMMIT."""
        interactive = self.driver.gateway.interactive
        begin = self.rounds_of(partial(interactive.begin, 0, b""))
        id = self.response.id
        calls = TxnRequest(0, id, TxnOp.RUN, 0, [Statement(sql, list(params))]), TxnRequest(0, id, TxnOp.COMMIT, 0, [])
        return [begin, *[self.rounds_of(partial(interactive.handle, each)) for each in calls]]

    def rounds_of(self, call: Call) -> float:
        duration = self.call(call)
        assert not isinstance(self.response, StoreError), self.response
        return duration / (2 * HOP)

    def call(self, call: Call) -> int:
        """The cluster runs on afterwards, so that the next call does not meet this one's locks."""
        timeline = self.cluster.timeline
        ends = list[Any]()
        begun_at = timeline.now
        call(lambda response: ends.append((as_received(response), timeline.now)))
        self.driver.wake()
        while not ends:
            self.cluster.run(MS // 10)
        self.cluster.run(MS // 10)
        ((self.response, ended_at),) = ends
        return ended_at - begun_at
