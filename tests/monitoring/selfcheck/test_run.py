"""Checks that each workload detects the bugs that it is made for, and none in a correct store."""

from __future__ import annotations

import re
from typing import Any

import pytest

from monitoring.checks.states import HealthState
from monitoring.selfcheck.bank import audit_book
from monitoring.selfcheck.run import WORKLOADS, SelfCheckOptions, WorkloadResult, run, worst_state
from monitoring.selfcheck.scratch import ORPHAN_AGE_S, RowSeeder, ScratchTables
from tests.monitoring.selfcheck import broken_store
from tests.monitoring.selfcheck.broken_store import BrokenStore
from tests.support.waiting import eventually
from txstore.errors import BadRequest, Unavailable
from txstore.protocol.requests import TableInfo

ANY = ".+"


def findings(store: Any, *workloads: str, seconds: float = 0.4) -> dict[str, WorkloadResult]:
    chosen = workloads or tuple(WORKLOADS)
    return {each.workload: each for each in run(store, SelfCheckOptions(seconds, 3, chosen))}


def must_find(fault: str, wanted: dict[str, str]) -> None:
    """Runs the workloads until each has named an anomaly that matches its pattern. The bugs need racing threads."""
    missing = dict(wanted)

    def are_found() -> bool:
        for name, finding in findings(BrokenStore(fault), *missing).items():
            if finding.state == HealthState.FAIL:
                assert finding.anomalies, "a failure lists its anomalies"
                if any(re.fullmatch(wanted[name], anomaly) for anomaly in finding.message.split(", ")):
                    del missing[name]
        return not missing

    eventually(are_found, lambda: missing)


@pytest.mark.parametrize("fault", [broken_store.CORRECT, broken_store.LOST_REPLIES])
def test_a_store_that_keeps_its_promises_has_no_anomaly(fault: str) -> None:
    """On a busy machine a workload may not get to do anything: then it says so, and is run again."""
    happened: set[str] = set()

    def have_all_run() -> bool:
        reported = findings(BrokenStore(fault))
        assert worst_state(reported.values()) in (HealthState.OK, HealthState.UNKNOWN), [
            finding.anomalies for finding in reported.values()
        ]
        assert all(
            (each.state == HealthState.OK) == (each.happened > 0) == (each.message == "no anomaly")
            for each in reported.values()
        )
        happened.update(name for name, finding in reported.items() if finding.happened)
        return happened == set(WORKLOADS)

    eventually(have_all_run)


def test_stale_snapshots_are_found() -> None:
    out_of_order = dict.fromkeys(("list-append", "causal-reverse", "long-fork"), ".+-(realtime|process)")
    must_find(broken_store.STALE_READS, {"bank": ANY, "register": ANY, **out_of_order})


def test_lost_acknowledged_transactions_are_found() -> None:
    must_find(broken_store.LOST_WRITES, dict.fromkeys(("list-append", "bank", "register", "causal-reverse"), ANY))


def test_halves_of_transactions_are_found() -> None:
    must_find(broken_store.NOT_ATOMIC, {"bank": "broken-invariant", "list-append": ANY})


def test_write_skew_is_found_for_rows_and_for_predicates() -> None:
    must_find(broken_store.NO_CONFLICT_CHECK, {"write-skew": "G2-item|lost-update", "predicate": "G2"})


def test_constraints_that_do_not_hold_are_found() -> None:
    must_find(broken_store.NO_CONSTRAINTS, {"unique": ANY, "foreign-key": ANY})


def test_a_refused_transaction_that_took_effect_is_found() -> None:
    must_find(broken_store.FALSE_ABORTS, {"list-append": "G1a"})


class Refusing(BrokenStore):
    """Creates and drops tables, but refuses every other request."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error

    def execute_many(self, statements: Any, *rest: Any, **more: Any) -> Any:
        if not statements[0][0].startswith(("CREATE", "DROP")):
            raise self.error
        return super().execute_many(statements)


def test_a_check_that_could_do_nothing_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("monitoring.selfcheck.run.FINAL_READ_TIMEOUT_S", 0.2)
    reported = findings(Refusing(Unavailable("no quorum")), "causal-reverse", seconds=0.2)["causal-reverse"]
    assert (reported.state, reported.message, reported.happened) == (HealthState.UNKNOWN, "no transaction happened", 0)


def test_a_rejected_request_is_reported_with_its_error() -> None:
    reported = findings(Refusing(BadRequest("no such thing")), "causal-reverse")["causal-reverse"]
    assert reported.state == HealthState.UNKNOWN
    assert "no such thing" in reported.message


def test_the_tables_are_gone_at_the_end() -> None:
    store = BrokenStore()
    findings(store, seconds=0.1)
    assert store.db.execute("SELECT name FROM sqlite_master").fetchall() == []


def test_tables_that_an_older_run_left_are_dropped_and_no_others(monkeypatch: pytest.MonkeyPatch) -> None:
    store = BrokenStore()
    names = [ScratchTables(store, now).name("lists") for now in (1.0, ORPHAN_AGE_S / 2, None)]  # type: ignore[arg-type]
    names += ["txstore_selfcheck_of_mine", "txstore_selfcheckz"]
    for name in names:
        store.db.execute(f"CREATE TABLE {name} (id BIGINT)")
    listed = [TableInfo(name, 1, [], [], []) for name in sorted(names)]
    monkeypatch.setattr(store, "tables", lambda *args, **more: listed)
    ScratchTables(store).drop_orphans()
    left = {name for (name,) in store.db.execute("SELECT name FROM sqlite_master")}
    assert left == {names[2], "txstore_selfcheck_of_mine", "txstore_selfcheckz"}


def test_initial_rows_are_inserted_once_despite_retries() -> None:
    class Losing(BrokenStore):
        keys: list[Any] = []

        def execute_many(self, statements: Any, *rest: Any, **more: Any) -> Any:
            self.keys.append(more["idempotency_key"])
            if len(self.keys) % 2:
                raise Unavailable("its answer was lost")
            return super().execute_many(statements)

    store = Losing()
    scratch = ScratchTables(store)
    store.db.execute(f"CREATE TABLE {scratch.name('lists')} (id BIGINT PRIMARY KEY, items TEXT)")
    seeder = RowSeeder(scratch, "lists", "id, items", "({0}, '')", batch=10)
    for _ in range(2):
        with pytest.raises(Unavailable):
            seeder.seed(15)
    seeder.seed(15)
    assert store.keys[0] == store.keys[1] != store.keys[2] == store.keys[3]
    assert store.db.execute(f"SELECT count(*) FROM {scratch.name('lists')}").fetchone() == (20,)


def test_balances_that_the_ledger_does_not_explain_are_reported() -> None:
    assert audit_book({0: 90, 1: 110, 2: 100, 3: 100}, [[1, 0, 1, 10]]) == []
    assert audit_book({0: 90, 1: 100, 2: 100, 3: 100}, [[1, 0, 1, 10]]) == [
        "account 1 has 100, its ledger entries make 110: [[1, 0, 1, 10]]"
    ]
