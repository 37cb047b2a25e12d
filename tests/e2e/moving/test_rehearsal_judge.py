"""Each check of `make move` fails when it should. The shop is moved by hand here, with `pg_dump | psql`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from tests.e2e.moving.rehearsal import judge
from tests.e2e.moving.rehearsal.judge import Switch
from tests.e2e.moving.rehearsal.load import Load
from tests.e2e.moving.rehearsal.testbed import CLIENTS, DATABASE, OWNER, Testbed, running_testbed
from tests.e2e.moving.shop import plan
from tests.e2e.moving.shop.ledger import REFUSED, Entry, Outcome, Side
from tests.support.waiting import eventually

SWITCHES = [Switch(10, 20), Switch(30, 40)]
CLEAN = [("source", 1), ("source", 11), ("store", 14), ("store", 25), ("store", 31), ("source", 32), ("source", 45)]
REFUSALS = [("store", 5), ("source", 25), ("store", 45)]


def ledger(commits: list[tuple[str, float]], refusals: list[tuple[str, float]] = REFUSALS) -> list[Entry]:
    """Each pair has a side and a time."""
    entries = [Entry(1, 0, Side(side), Outcome.ACKNOWLEDGED, 1, at, at + 0.5) for side, at in commits]
    entries += [Entry(1, 0, Side(side), ended_at=at, sqlstate=REFUSED) for side, at in refusals]
    return [replace(entry, attempt=attempt) for attempt, entry in enumerate(entries)]


def test_clean_switches_pass_and_their_pauses_are_measured() -> None:
    source, store, returned = periods = judge.periods_of(ledger(CLEAN), SWITCHES)
    judge.check_one_writable_side(periods)
    assert (judge.pause_s(source, store, SWITCHES[0]), judge.pause_s(store, returned, SWITCHES[1])) == (3, 1.5)


@pytest.mark.parametrize(
    ("entries", "complaint"),
    [
        (ledger([*CLEAN, ("store", 5)]), "wrong side"),
        (ledger([*CLEAN, ("source", 25)]), "wrong side"),
        (ledger([*CLEAN, ("store", 45)]), "wrong side"),
        (ledger([*CLEAN, ("source", 15)]), "both sides were writable"),
        (ledger([*CLEAN, ("store", 35)]), "both sides were writable"),
        (ledger(CLEAN[:5]), "source has taken no write"),
        (ledger(CLEAN, REFUSALS[1:]), "store has refused no write"),
    ],
)
def test_writes_on_both_sides_are_noticed(entries: list[Entry], complaint: str) -> None:
    with pytest.raises(AssertionError, match=complaint):
        judge.check_one_writable_side(judge.periods_of(entries, SWITCHES))


def test_a_duplicate_key_is_not_excused_by_a_kill() -> None:
    judge.check_errors([Entry(1, 1, Side.STORE, sqlstate=sqlstate) for sqlstate in ("", "40001", REFUSED)])
    with pytest.raises(AssertionError, match="23505"):
        judge.check_errors([Entry(1, 1, Side.STORE, sqlstate="23505")])


def test_a_password_is_found_in_a_text_and_deep_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "journal").write_bytes(bytes(judge.CHUNK_BYTES - 3) + b"hunter2")
    judge.check_no_password(["other"], tmp_path, ["hunter2"])
    with pytest.raises(AssertionError, match="journal"):
        judge.check_no_password(["other", "hunter2"], tmp_path, [])
    with pytest.raises(AssertionError, match="command line"):
        judge.check_no_password(["other"], tmp_path, ["psql password=other"])


class MovedShop(NamedTuple):
    """A shop that has run on the source and then in the store. The `early_entries` are from before the copy."""

    testbed: Testbed
    early_entries: list[Entry]
    entries: list[Entry]


def wait_for_cycle(load: Load, side: Side) -> None:
    def has_cycled() -> bool:
        commits = [entry for entry in load.entries() if (entry.side, entry.outcome) == (side, Outcome.ACKNOWLEDGED)]
        clients = [entry.client for entry in commits]
        return all(clients.count(client) > plan.CYCLE_STEPS for client in range(1, CLIENTS + 1))

    eventually(has_cycled, lambda: load.entries()[-2 * CLIENTS :])


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MovedShop]:
    with running_testbed(tmp_path_factory.mktemp("judge"), 15, megabytes=1) as testbed:
        with testbed.sql_server.connect() as admin:
            admin.execute(f"CREATE USER {OWNER} PASSWORD '{testbed.passwords[OWNER]}'")
            admin.execute(f"CREATE DATABASE {DATABASE} OWNER {OWNER}")
        with Load(testbed, pause_s=0.02) as load:
            wait_for_cycle(load, Side.SOURCE)
            with load.paused():
                early_entries = list(load.entries())
                testbed.dump_into(testbed.addresses[Side.STORE], testbed.shop_environment())
                with testbed.connect(Side.SOURCE) as source, testbed.connect(Side.STORE) as store:
                    judge.check_equal(source, store)
                with testbed.connect_as_superuser() as source:
                    source.execute(f"ALTER ROLE {OWNER} SET default_transaction_read_only = on")
                    source.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{OWNER}'")
                load.try_store_too()
            wait_for_cycle(load, Side.STORE)
        yield MovedShop(testbed, early_entries, load.entries())


@pytest.mark.long
def test_each_side_fits_its_commits_and_the_outdated_one_is_noticed(shop: MovedShop) -> None:
    judge.check_errors(shop.entries)
    with shop.testbed.connect(Side.SOURCE) as source, shop.testbed.connect(Side.STORE) as store:
        judge.check_commits(source, shop.early_entries)
        judge.check_commits(store, shop.entries)
        with pytest.raises(AssertionError, match="are lost"):
            judge.check_commits(source, shop.entries)
        with pytest.raises(AssertionError, match=r"differ in .*shop_journal"):
            judge.check_equal(source, store)


@pytest.mark.long
@pytest.mark.parametrize(
    ("damage", "complaint"),
    [
        ("DELETE FROM shop_journal WHERE client = 2 AND step = 3", "are lost"),
        ("INSERT INTO shop_journal SELECT * FROM shop_journal WHERE step = 3", "are doubled"),
        ("INSERT INTO shop_journal VALUES (1, 999, 999, 999)", "failed attempts have committed"),
        ("UPDATE shop_journal SET invoice = 1 WHERE step = 3", "numbers twice"),
        ("INSERT INTO shop_audit (id, action, client, step) VALUES (-1, 'INSERT', 1, 1)", "audit rows"),
        ("UPDATE shop_customer SET spent = 2 * spent", "customers"),
        ("UPDATE shop_order SET total = 2 * total", "orders"),
        ("UPDATE shop_product SET description = '' WHERE id = 7", "products"),
        ("UPDATE shop_voucher SET terms = '' WHERE client = 1", "vouchers"),
        ("DELETE FROM shop_visit WHERE ctid = (SELECT min(ctid) FROM shop_visit)", "visits"),
        ("INSERT INTO shop_basket VALUES (-1, 1)", "basket"),
    ],
)
def test_damaged_rows_are_noticed(shop: MovedShop, damage: str, complaint: str) -> None:
    with shop.testbed.connect_as_superuser() as source, source.transaction(force_rollback=True):
        source.execute(damage)
        with pytest.raises(AssertionError, match=complaint):
            judge.check_commits(source, shop.early_entries)


@pytest.mark.long
def test_an_uncertain_commit_may_be_there_or_not_but_no_step_may_repeat(shop: MovedShop) -> None:
    uncertain = Entry(1, 999, Side.SOURCE, Outcome.UNCERTAIN, step=1)
    entries = [*(replace(entry, outcome=Outcome.UNCERTAIN) for entry in shop.early_entries), uncertain]
    with shop.testbed.connect_as_superuser() as source, source.transaction(force_rollback=True):
        judge.check_commits(source, entries)
        source.execute("INSERT INTO shop_journal VALUES (1, 1, 999, -1)")
        with pytest.raises(AssertionError, match="steps repeat"):
            judge.check_commits(source, entries)


@pytest.mark.long
@pytest.mark.parametrize(
    "trace",
    [
        "SELECT pg_create_logical_replication_slot('left', 'pgoutput', true)",
        "CREATE PUBLICATION helper",
        "CREATE SCHEMA helper",
        "ALTER TABLE shop_visit REPLICA IDENTITY FULL",
    ],
)
def test_what_a_move_leaves_at_the_source_is_noticed(shop: MovedShop, trace: str) -> None:
    with shop.testbed.connect_as_superuser() as source, source.transaction(force_rollback=True):
        before = judge.traces_at(source)
        judge.check_no_traces(source, before)
        source.execute(trace)
        with pytest.raises(AssertionError, match="traces"):
            judge.check_no_traces(source, before)
        source.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
