"""One node reports what runs at its gateway, who holds and awaits locks at its shards, and how large its tables are.

*Invariant*: an answer has a bounded size, however much runs. It lists the oldest work, which matters most.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice

from nodes.core.locks import NAMES, Node
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.attempt import DECIDING
from nodes.core.txn.participant import Participant
from nodes.gateway.attempts import HOME
from nodes.gateway.one_shot import OneShot
from nodes.gateway.open_transaction import OpenTransaction
from nodes.gateway.ownership import PROGRAM
from nodes.gateway.refusals import key_values, place
from nodes.replicas.driver import Driver
from nodes.replicas.group import Group
from nodes.reports.lock_waits import participant_of
from nodes.workers.tasks import MeasureTables
from txstore.errors import StoreError, TransactionAborted
from txstore.protocol import ids
from txstore.protocol.messages import AskRunning, AskStatistics, Cancel, WorkloadQuestion
from txstore.protocol.requests import Statement
from txstore.protocol.workload import (
    COMMITTING,
    EXECUTING,
    IDLE,
    PLANNING,
    READING,
    Locks,
    Running,
    TableSize,
    Workload,
)

LISTED, LISTED_OF_A_SHARD, LOCKS_SHOWN, STATEMENTS_SHOWN, CHARACTERS_SHOWN = 100, 50, 4, 3, 500
KEY_BYTES_SHOWN = 1_000  # a key can have a megabyte, and decoding many of those would block the event loop
MEASURE_MS, MEASURE_AGAIN_TICKS, MEASURE_PAUSE = 600_000, 200, 20  # the pause is a multiple of the time it took


class WorkloadReport:
    """Table sizes cost a pass over the store, so they are measured only while somebody asks for them."""

    def __init__(self) -> None:
        self._sizes: dict[str, list[TableSize]] = {}
        self._measure_at: dict[str, int] = {}

    def answer(self, driver: Driver, question: WorkloadQuestion) -> Workload:
        if isinstance(question, AskRunning):
            return _running(driver)
        if isinstance(question, Cancel):
            return _cancel(driver, question)
        if isinstance(question, AskStatistics):
            return Workload(periods=driver.gateway.statistics.periods(question.after.get(driver.node, 0), driver.now))
        led = [group for group in driver.groups.values() if participant_of(group.machine) and group.group != "s0"]
        for group in led:
            if driver.now >= self._measure_at.get(group.group, 0):
                self._measure_at[group.group] = driver.now + MEASURE_MS // TICK_MS
                group.work(MeasureTables(group.group), PROGRAM, MEASURE_MS, partial(self._measured, group, driver.now))
        return Workload(sizes=[size for group in led for size in self._sizes.get(group.group, [])])

    def _measured(self, group: Group, begun_at: int, sizes: list[TableSize] | None, error: StoreError | None) -> None:
        self._measure_at[group.group] = group.now + MEASURE_AGAIN_TICKS + MEASURE_PAUSE * (group.now - begun_at)
        if sizes is not None:
            self._sizes[group.group] = sizes


def merged(answers: Iterable[Workload], silent: list[int]) -> Workload:
    whole = Workload(silent=silent)
    for each in answers:
        whole.running += each.running
        whole.locks += each.locks
        whole.periods += each.periods
        whole.sizes += each.sizes
        whole.left_out += each.left_out
    return whole


def _running(driver: Driver) -> Workload:
    requests, transactions = driver.gateway.requests, driver.gateway.sessions.open
    running = [_request(driver, each) for each in islice(requests, LISTED)]
    running += [_transaction(driver, each) for each in islice(transactions.values(), LISTED)]
    locks = []
    for group in driver.groups.values():
        if (participant := participant_of(group.machine)) is not None:
            locks += _locks(group, participant)
    return Workload(running, locks, left_out=len(requests) + len(transactions) - len(running))


def _cancel(driver: Driver, question: Cancel) -> Workload:
    """Returns the request that was cancelled here, if any."""
    for each in driver.gateway.requests:
        if question.id in (each.id, each.read_id):
            found = _request(driver, each)
            words = "its user or an operator cancelled the request; nothing happened"
            each.cancel(TransactionAborted(words, sqlstate="57014"), is_awaited=True)
            return Workload([found])
    return Workload()


def _request(driver: Driver, request: OneShot) -> Running:
    """A read gets its id only here, so that reads which nobody looks at pay nothing for it."""
    attempts = driver.gateway.attempts
    state = READING if request.kind == "read" else PLANNING
    if request.id:
        attempt = attempts.running.get(ids.from_text(request.id))
        state = COMMITTING if attempt is not None and attempt.state == DECIDING else EXECUTING
    elif not request.read_id:
        request.read_id = f"r{ids.to_text(attempts.mint(HOME, request.user))[1:]}"
    age_ms, texts = (driver.now - request.begun_at) * TICK_MS, _texts(request.request.statements)
    return Running(request.id or request.read_id, driver.node, request.user, state, age_ms, texts)


def _transaction(driver: Driver, txn: OpenTransaction) -> Running:
    state = COMMITTING if txn.txn in driver.gateway.attempts.running else EXECUTING if txn.is_busy else IDLE
    return Running(txn.id, driver.node, txn.user, state, (driver.now - txn.begun_at) * TICK_MS, _texts(txn.last))


def _texts(statements: list[Statement]) -> list[str]:
    return [each.sql[:CHARACTERS_SHOWN] for each in statements[:STATEMENTS_SHOWN]]


def _locks(group: Group, participant: Participant) -> list[Locks]:
    """Lists the longest waits with their blockers, and the oldest other transactions."""
    table, now_ms = participant.locks, group.driver.world.steady_ms()
    waits = {txn: table.blocker_of(txn) for txn in islice(group.lock_waits.waiters, LISTED_OF_A_SHARD)}
    listed = [*waits, *(wait[0] for wait in waits.values() if wait)]
    listed += [*islice(participant.active, LISTED_OF_A_SHARD), *islice(participant.state.prepared, LISTED_OF_A_SHARD)]
    listed += islice(participant.state.spilled, LISTED_OF_A_SHARD)
    found = []
    for txn in dict.fromkeys(listed):
        held = table.held_by(txn)
        shown = [f"{NAMES[mode]} on {_place(participant, node)}" for node, mode in islice(held.items(), LOCKS_SHOWN)]
        locks = Locks(ids.to_text(txn), group.group, len(held), shown)
        if wait := waits.get(txn):
            locks.blocker, locks.wanted = ids.to_text(wait[0]), _place(participant, wait[1])
            locks.waited_ms = now_ms - group.lock_waits.waiters[txn]
        found.append(locks)
    return found


def _place(participant: Participant, node: Node) -> str:
    table = participant.state.engine.table(node[0])
    if len(node[1]) > KEY_BYTES_SHOWN:
        return f"a long key of {place(table, [])}"
    return place(table, [] if table is None else key_values(table, node[1]))
