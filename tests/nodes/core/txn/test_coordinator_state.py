"""Compares a commit group's state, after every step, with a simple model that never flushes, restarts or deletes."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from nodes.core.entry import Entry
from nodes.core.membership import Configuration, Members, encode_members
from nodes.core.txn.coordinator.state import FLUSH_TICKS, CoordinatorState
from nodes.core.txn.entries import DecideTxn, DoneTxns, ExpireDecisions, FenceKey, ReserveTimestamps, encode
from nodes.core.txn.messages import KeyBinding, KeyRecord
from nodes.storage.sqlite.decisions import SqliteDecisions
from txstore.protocol import ids

TIMES = range(1, 12)
TXNS = [ids.new_txn_id(time, 1, 1, counter, "c1", b"cluster") for time in TIMES for counter in range(2)]
KEYS = [b"a" * 16, b"b" * 16]

bindings = st.none() | st.builds(KeyBinding, st.sampled_from(KEYS), st.just(b"d"), st.just(b"r"))
commits = st.builds(DecideTxn, st.sampled_from(TXNS), st.just(True), st.integers(1, 30), st.just(["s1"]), st.just(""),
                    bindings)  # fmt: skip
aborts = st.builds(DecideTxn, st.sampled_from(TXNS), st.just(False), st.just(0), st.just([]), st.just("in doubt"))
fences = st.builds(FenceKey, st.sampled_from(KEYS), st.integers(1, 30), st.integers(0, 12))
entries = commits | aborts | fences | st.builds(DoneTxns, st.lists(st.sampled_from(TXNS), max_size=4)) | st.builds(
    ExpireDecisions, st.integers(0, 12)) | st.builds(ReserveTimestamps, st.integers(0, 99))  # fmt: skip
moves = st.lists(entries | st.sampled_from(["flush", "tick", "crash", "close"]), max_size=60)


class Model:
    """Models the state with dictionaries, and checks the watermark only on lookup."""

    def __init__(self) -> None:
        self.decisions: dict[bytes, DecideTxn] = {}
        self.keys: dict[bytes, KeyRecord] = {}
        self.unacknowledged: set[bytes] = set()
        self.reserved = self.outcome_horizon = 0

    def key(self, key: bytes) -> KeyRecord | None:
        record = self.keys.get(key)
        return record if record is not None and record.created_ts > self.outcome_horizon else None

    def decision(self, txn: bytes) -> DecideTxn | None:
        return self.decisions.get(txn)

    def apply(self, entry: object) -> None:
        if isinstance(entry, DecideTxn):
            if entry.txn not in self.decisions and ids.time_of(entry.txn) > self.outcome_horizon:
                self._decide(entry)
        elif isinstance(entry, DoneTxns):
            self.unacknowledged -= set(entry.txns)
        elif isinstance(entry, FenceKey):
            self._fence(entry)
        elif isinstance(entry, ExpireDecisions):
            self.outcome_horizon = max(self.outcome_horizon, entry.until)
        elif isinstance(entry, ReserveTimestamps):
            self.reserved = max(self.reserved, entry.until)

    def _decide(self, entry: DecideTxn) -> None:
        binding = entry.binding if entry.commit else None
        refused = binding is not None and self.key(binding.key) is not None
        self.decisions[entry.txn] = DecideTxn(
            entry.txn, entry.commit and not refused, 0 if refused else entry.commit_ts, [], ""
        )
        if entry.commit and not refused:
            self.unacknowledged.add(entry.txn)
            if binding is not None:
                self.keys[binding.key] = KeyRecord(
                    entry.txn, entry.commit_ts, entry.commit_ts, binding.digest, binding.result
                )

    def _fence(self, entry: FenceKey) -> None:
        record = self.key(entry.key)
        if 0 < entry.since <= self.outcome_horizon:
            return
        if record is None or not record.txn:
            self.keys[entry.key] = KeyRecord(
                b"", 0, max(record.created_ts, entry.created_ts) if record else entry.created_ts
            )


class DurableState:
    """Combines a state, its store and its log. A restart replays the entries that the store lacks."""

    def __init__(self) -> None:
        self.store = SqliteDecisions(None)
        self.state = CoordinatorState(self.store)
        self.log: list[Entry] = []
        self.now = 0

    def append(self, decoded: object) -> None:
        self.log.append(Entry(len(self.log) + 1, 1, encode(decoded)))
        self.state.apply(self.log[-1])

    def tick(self) -> None:
        self.now += FLUSH_TICKS
        self.state.tick(self.now)

    def restart(self) -> None:
        self.state = CoordinatorState(self.store)
        for entry in self.log[self.store.applied :]:
            self.state.apply(entry)


def assert_agree(coordinator: DurableState, model: Model) -> None:
    state = coordinator.state
    assert (state.watermarks.reserved, state.watermarks.outcome_horizon) == (model.reserved, model.outcome_horizon)
    assert set(state.unacknowledged) == model.unacknowledged
    for key in KEYS:
        assert state.key(key) == model.key(key)
    for txn in TXNS:
        record = state.decision(txn)
        expected = model.decision(txn)
        if record is None or expected is None:  # only an expired decision may be missing
            assert record is None
            assert expected is None or state.is_expired(txn)
        else:
            assert (record.commit, record.commit_ts) == (expected.commit, expected.commit_ts)


@settings(max_examples=300, deadline=None)
@given(moves)
def test_flushes_restarts_and_deletions_do_not_change_the_visible_state(steps: list[object]) -> None:
    coordinator = DurableState()
    model = Model()
    for step in steps:
        if step == "flush":
            coordinator.state.flush()
        elif step == "tick":
            coordinator.tick()
        elif step == "close":
            coordinator.state.flush()
            coordinator.restart()
        elif step == "crash":
            coordinator.restart()
        elif is_legal(step, model):
            coordinator.append(step)
            model.apply(step)
        assert_agree(coordinator, model)


def is_legal(step: object, model: Model) -> bool:
    """A leader never moves the watermark past an unacknowledged commit."""
    if not isinstance(step, ExpireDecisions):
        return True
    return all(ids.time_of(txn) > step.until for txn in model.unacknowledged)


def test_members_are_in_the_store_when_it_is_flushed() -> None:
    """A replica that installs or reopens the store needs them, because the log may have dropped the entry."""
    store = SqliteDecisions(None)
    state = CoordinatorState(store)
    members = Members((1, 2, 4), former=(3,))
    state.apply(Entry(1, 1, encode_members(members)))
    assert store.configuration is None
    state.flush()
    assert store.configuration == Configuration(1, members)
