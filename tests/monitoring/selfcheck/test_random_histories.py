"""Compares the checker with a brute-force reference on random histories.

It must have no false positives, and miss nothing in lists and sets that are read at the end. Larger serial histories
must pass, and mutated ones must fail.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import networkx as nx
from hypothesis import assume, given
from hypothesis import strategies as st

from monitoring.selfcheck.checker.dependencies import check
from monitoring.selfcheck.checker.graph import components
from monitoring.selfcheck.checker.history import WRITES, HistoryTxn, MicroOp, OpKind, Outcome
from tests.monitoring.selfcheck.histories import has_a_serial_order

INITIAL_VALUES: dict[str, Any] = {OpKind.LIST: (), OpKind.VALUE: None, OpKind.SCAN: frozenset()}
READ_OF_WRITE = {OpKind.APPEND: OpKind.LIST, OpKind.WRITE: OpKind.VALUE, OpKind.INSERT: OpKind.SCAN}
Store = dict[tuple[str, str], Any]


def apply(store: Store, kind: str, key: str, value: Any) -> None:
    index = (READ_OF_WRITE[kind], key)
    before = store.get(index, INITIAL_VALUES[index[0]])
    store[index] = {
        OpKind.APPEND: lambda: (*before, value),
        OpKind.WRITE: lambda: value,
        OpKind.INSERT: lambda: before | {value},
    }[kind]()


def execute(kinds: list[tuple[str, str]], store: Store, first: int) -> list[MicroOp]:
    """Runs a transaction of this form on the store, and returns its operations. Its values start at `first`."""
    operations = []
    for number, (kind, key) in enumerate(kinds):
        if kind in WRITES:
            apply(store, kind, key, first + number)
            operations.append(MicroOp(kind, key, first + number))
        else:
            operations.append(MicroOp(kind, key, store.get((kind, key), INITIAL_VALUES[kind])))
    return operations


def shapes(kinds: tuple[str, ...], keys: str = "xy", limit: int = 3) -> st.SearchStrategy[list[tuple[str, str]]]:
    return st.lists(st.tuples(st.sampled_from(kinds), st.sampled_from(keys)), min_size=1, max_size=limit)


@st.composite
def serial(draw: Callable[..., Any], kinds: tuple[str, ...], limit: int) -> list[HistoryTxn]:
    """Generates a serial history with overlapping times. Some outcomes are aborted or unknown, and the last transaction
    reads everything."""
    store: Store = {}
    history = []
    last = [(kind, key) for kind in kinds if kind not in WRITES for key in "xy"]
    for number, shape in enumerate([*draw(st.lists(shapes(kinds), max_size=limit)), last]):
        outcome = draw(
            st.sampled_from(
                (
                    Outcome.HAPPENED,
                    Outcome.HAPPENED,
                    Outcome.HAPPENED,
                    Outcome.DID_NOT_HAPPEN,
                    Outcome.UNKNOWN,
                )
            )
        )
        took_place = draw(st.booleans()) if outcome == Outcome.UNKNOWN else outcome == Outcome.HAPPENED
        operations = execute(shape, store if took_place else dict(store), 100 * number)
        point = 10 * number
        begun = point - draw(st.integers(0, 25))
        ended = point + draw(st.integers(0, 25))
        history.append(HistoryTxn(number, number, operations, outcome, begun, ended))
    history[-1].outcome = Outcome.HAPPENED
    return history


@st.composite
def arbitrary(draw: Callable[..., Any], kinds: tuple[str, ...]) -> list[HistoryTxn]:
    """Generates a few transactions that each see a random subset of the others, which is usually not serializable."""
    all_shapes = draw(st.lists(shapes(kinds), min_size=2, max_size=4))
    orders = [draw(st.permutations(range(number))) for number in range(len(all_shapes))]
    done: list[list[MicroOp]] = []
    for number, shape in enumerate(all_shapes):
        store: Store = {}
        for other in orders[number][: draw(st.integers(0, number))]:
            for kind, key, value in done[other]:
                if kind in WRITES:
                    apply(store, kind, key, value)
        done.append(execute(shape, store, 100 * number))
    times = [sorted(draw(st.tuples(st.integers(0, 9), st.integers(0, 9)))) for _ in done]
    outcomes = st.sampled_from((Outcome.HAPPENED, Outcome.HAPPENED, Outcome.HAPPENED, Outcome.UNKNOWN))
    return [
        HistoryTxn(number, number, operations, draw(outcomes), *times[number]) for number, operations in enumerate(done)
    ]


ALL = tuple(READ_OF_WRITE) + tuple(INITIAL_VALUES)
LISTS_AND_SETS = (OpKind.APPEND, OpKind.LIST, OpKind.INSERT, OpKind.SCAN)


@given(serial(ALL, 30))
def test_a_serial_history_has_no_anomaly(history: list[HistoryTxn]) -> None:
    assert check(history).names == []


@given(arbitrary(ALL))
def test_a_history_with_an_anomaly_has_no_serial_order(history: list[HistoryTxn]) -> None:
    if check(history).anomalies:
        assert not has_a_serial_order(history)


@given(arbitrary(LISTS_AND_SETS), st.permutations((OpKind.APPEND, OpKind.INSERT)))
def test_no_anomaly_is_missed_in_lists_and_sets_that_are_read_at_the_end(
    history: list[HistoryTxn], kinds: list[str]
) -> None:
    for each in history:
        each.outcome = Outcome.HAPPENED
    store: Store = {}
    for each in history:
        for kind, key, value in each.operations:
            if kind in WRITES:
                apply(store, kind, key, value)
    reads = [MicroOp(kind, key, value) for (kind, key), value in store.items()]
    assume(reads)
    history = [*history, HistoryTxn(len(history), "reader", reads, Outcome.HAPPENED, 100, 101)]
    assert (check(history).names == []) == has_a_serial_order(history)


@given(serial(LISTS_AND_SETS, 12), st.data())
def test_a_mutated_history_has_an_anomaly(history: list[HistoryTxn], data: st.DataObject) -> None:
    """The last transaction begins after all others, and one of its reads loses a committed element."""
    last = history[-1]
    history[-1] = last = replace(last, begun=10**6, ended=10**6 + 1)
    full = [index for index, each in enumerate(last.operations) if each.value]
    assume(full)
    index = data.draw(st.sampled_from(full))
    kind, key, value = last.operations[index]
    writers = {
        (each.kind, each.key, each.value): txn for txn in history for each in txn.operations if each.kind in WRITES
    }
    dropped = value[-1] if kind == OpKind.LIST else data.draw(st.sampled_from(sorted(value)))
    assume(writers[OpKind.APPEND if kind == OpKind.LIST else OpKind.INSERT, key, dropped].outcome == Outcome.HAPPENED)
    last.operations[index] = MicroOp(kind, key, value[:-1] if kind == OpKind.LIST else value - {dropped})
    assert check(history).names != []
    assert all(txn in history for anomaly in check(history).anomalies for txn in anomaly.transactions)


@given(st.dictionaries(st.integers(0, 12), st.lists(st.integers(0, 12), max_size=4)))
def test_components_contain_the_vertices_that_reach_each_other(successors: dict[int, list[int]]) -> None:
    vertices = range(13)
    graph = nx.DiGraph({vertex: successors.get(vertex, []) for vertex in vertices})
    found = components(graph)
    actual = {frozenset(component) for component in found}

    def reaches(one: int, other: int) -> bool:
        return nx.has_path(graph, one, other)

    expected = {
        frozenset(b for b in vertices if b == a or (reaches(a, b) and reaches(b, a))) for a in vertices
    }  # fmt: skip
    assert actual == {component for component in expected if len(component) > 1}
