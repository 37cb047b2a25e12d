"""Plays an SQL server and its clients for the sessions of a simulated node."""

from __future__ import annotations

import itertools
from typing import Any

from nodes.messages import request_codec
from nodes.pgwire.messages import MessageReader
from nodes.replicas.driver import Driver
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import HOP, USER, LockstepCluster
from tests.support.raw_protocol import query
from txstore.protocol import relay
from txstore.protocol.messages import RelayRequest
from txstore.protocol.workload import StatisticsPeriod

ACCOUNT = relay.Account(USER, "app", "app", may_read=True, may_write=True, may_hold_locks=True)
_pids = itertools.count(1)


def reported_periods(driver: Driver) -> list[StatisticsPeriod]:
    """Returns all periods of statistics that the node's workload report has, oldest first."""
    periods = list[StatisticsPeriod]()
    while page := driver.gateway.statistics.periods(periods[-1].number if periods else 0, driver.now):
        periods += page
    return periods


class SimServer:
    """Has a link to one node. Its heartbeats come only with other items."""

    def __init__(self, cluster: LockstepCluster, node: int = 1) -> None:
        self.cluster = cluster
        self.driver = cluster.drivers()[node - 1]
        self.connection = object()
        self.heartbeat = relay.Heartbeat(str(next(_pids)).encode())
        self.sessions: dict[int, SimSession] = {}
        self.unanswered: list[relay.Call] = []  # the questions for the rows of statistics views
        self.confirmations = 0  # counts the commits that have waited for this server
        self.confirmation_delay = 0  # in microseconds
        self.is_listening = True
        self.send(self.heartbeat)

    def connect(self, account: relay.Account = ACCOUNT, database: str = "txstore", **settings: str) -> SimSession:
        pid = next(_pids)
        session = self.sessions[pid] = SimSession(self, pid)
        settings.setdefault("default_transaction_isolation", "read committed")
        self.send(self.heartbeat, relay.Open(pid, account, database, settings, bytes(8)))
        assert session.answers() == []
        return session

    def send(self, *items: Any) -> None:
        batch = request_codec.decode(request_codec.encode(RelayRequest(0, list(items))))
        self.driver.sessions.receive(self.connection, batch.items, self._on_batch)

    def idle(self, duration: int) -> None:
        """Lets the cluster run, while heartbeats keep the sessions alive."""
        for _ in range(duration // SECOND):
            self.send(self.heartbeat)
            self.cluster.run(SECOND)

    def _on_batch(self, items: list[Any]) -> None:
        for item in items:
            if isinstance(item, relay.Output):
                self.sessions[item.pid].outputs.append(item)
                self.sessions[item.pid].received += item.data
                self.sessions[item.pid].received_at = self.cluster.timeline.now
            elif isinstance(item, relay.Call) and isinstance(item.question, relay.ReadClusterRows):
                self.unanswered.append(item)
            elif isinstance(item, relay.Call) and isinstance(item.question, relay.ConfirmOutput):
                self.confirmations += 1
                if self.is_listening:
                    self._confirm(relay.Answer(item.number))
            elif isinstance(item, relay.Call):
                value = [] if isinstance(item.question, relay.EditRoles) else item.question.account
                answer = relay.Answer(item.number, value)
                self.driver.env.call_soon(lambda answer=answer: self.send(answer))

    def _confirm(self, answer: relay.Answer) -> None:
        if self.confirmation_delay:
            self.cluster.timeline.at(self.confirmation_delay, lambda: self.send(answer))
        else:
            self.driver.env.call_soon(lambda: self.send(answer))


class SimSession:
    def __init__(self, server: SimServer, pid: int) -> None:
        self.server = server
        self.pid = pid
        self.outputs: list[relay.Output] = []
        self.received = b""
        self.received_at = 0
        self._read = 0

    def send(self, *messages: bytes | str) -> None:
        """A text is a Query. It also takes all output so far."""
        data = b"".join([query(each) if isinstance(each, str) else each for each in messages])
        self.outputs.clear()
        self.server.send(relay.Input(self.pid, data, len(self.received)))

    def cancel(self) -> None:
        self.server.send(relay.Cancel(self.pid))

    @property
    def has_answered(self) -> bool:
        return bool(self.outputs) and self.outputs[-1].phase in (relay.Phase.IDLE, relay.Phase.CLOSED)

    def wait(self) -> None:
        """The cluster runs on afterwards, so that the next statement does not meet this one's locks."""
        self.server.cluster.run_until(lambda: self.has_answered, MS // 10)
        self.server.cluster.run(MS // 10)

    def answers(self) -> list[Any]:
        """Waits for the answers. Returns their rows as lists, and their command tags and sqlstates as texts."""
        self.wait()
        found: list[Any] = []
        stream = MessageReader(self.received[self._read :])
        while self._read + stream.at < len(self.received):
            kind = stream.take(1)
            fields = MessageReader(stream.take(stream.integer() - 4))
            if kind == b"D":
                found.append([(cell := fields.cell()) and cell.decode() for _ in range(fields.count())])
            elif kind == b"C":
                found.append(fields.string())
            elif kind == b"E":
                found += [field[1:] for field in iter(fields.string, "") if field[0] == "C"]
        self._read = len(self.received)
        return found

    def run(self, *messages: bytes | str) -> list[Any]:
        self.send(*messages)
        return self.answers()

    def rounds(self, sql: str) -> float:
        """Returns the round trips between nodes that a query takes. It must succeed."""
        sent_at = self.server.cluster.timeline.now
        answers = self.run(sql)
        assert answers[-1][0].isalpha(), answers
        return (self.received_at - sent_at) / (2 * HOP)
