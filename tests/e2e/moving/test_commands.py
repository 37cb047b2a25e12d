"""The commands of a move refuse, stop and recover as the guide says. test_rehearsal.py has their happy paths."""

from __future__ import annotations

import getpass
import json
import re
import signal
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import psycopg
import pytest

from monitoring.server.backups import dump
from monitoring.server.management.commands.move import Command as MoveCommand
from monitoring.server.moving.access import find_database, mover_statement
from monitoring.server.moving.errors import MoveError
from monitoring.server.moving.record import Action, Identity, Phase, Progress
from monitoring.server.moving.reporter import INTERVAL_S
from monitoring.server.moving.source.obstacles import MAX_SEQUENCES
from monitoring.server.moving.source.write_fence import prepare_write_fence
from tests.e2e.moving.moves import ADD_NOTE, MOVERS, NOTES, SCHEMA, Move, output_of, stop
from tests.e2e.moving.rehearsal.testbed import Connection
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.postgres import server
from tests.support.waiting import TIMEOUT_MS, TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.config.data_dir import DataDir
from txstore.errors import SnapshotTooOld
from txstore.protocol import audit
from txstore.protocol.requests import Request

HISTORY_KEPT_MS = 10_000
HELD_S = 5  # the mover begins a new attempt within this time
SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"
TRACES = f"""{SLOTS} UNION ALL SELECT pubname FROM pg_publication
    UNION ALL SELECT nspname FROM pg_namespace WHERE nspname LIKE 'txstore%'
    UNION ALL SELECT tgname FROM pg_trigger WHERE tgname LIKE 'txstore%'"""
LOGGED_MESSAGES = "SELECT words FROM txstore_operation WHERE what = ?"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    constants = {"history_kept_ms": HISTORY_KEPT_MS, "watermark_every_ms": 200}
    with running_cluster(tmp_path_factory.mktemp("cluster"), constants, nodes=1, shards=1, replicas=1) as started:
        WebServer(started).prepare()  # the commands log their operations in the host's database
        yield started


@pytest.fixture(scope="module")
def admin() -> Iterator[Connection]:
    with server("wal_level=logical", "fsync=off") as address, psycopg.connect(address, autocommit=True) as connection:
        yield connection


@pytest.fixture
def move(tmp_path: Path, cluster: LocalCluster, admin: Connection) -> Iterator[Move]:
    with cluster.operator() as operator, closing(Move(tmp_path, cluster, operator, admin)) as prepared:
        yield prepared


# -- the mover stops


@pytest.mark.long
def test_a_schema_change_stops_the_mover_until_it_is_undone(move: Move) -> None:
    mover = move.follow()
    move.source.execute("ALTER TABLE notes ADD COLUMN extra int")
    move.source.execute(ADD_NOTE)
    assert "changed: the columns of public.notes" in output_of(mover, 1)
    assert "undo that change" in move.record.read(Progress).problem
    assert not move.are_sides_equal()

    move.source.execute("ALTER TABLE notes DROP COLUMN extra")
    eventually(move.are_sides_equal, move.start_mover().output)


@pytest.mark.long
def test_verify_does_not_skip_a_commit_that_the_store_refuses(move: Move, cluster: LocalCluster) -> None:
    stop(move.follow())
    move.operator.submit(Request([mover_statement(move.database, "DELETE FROM notes WHERE id = 1")], TIMEOUT_MS))
    move.source.execute("UPDATE notes SET body = 'changed'")

    assert "does not fit the source's rows" in move.run("verify", status=1)
    assert "does not fit the source's rows" in move.run("cutover", "--yes", status=1)
    # Such a reason may quote rows, which not every reader of the log of operations may see.
    with closing(sqlite3.connect(DataDir(cluster.directory).database_file)) as host:
        logged = host.execute(LOGGED_MESSAGES, [f"move cutover --database {move.database}"]).fetchall()
    assert logged == [("has failed, and the command has printed why",)]


@pytest.mark.long
def test_a_lost_slot_stops_the_mover_and_the_cutover_but_not_abandon(move: Move) -> None:
    stop(move.follow())
    eventually(lambda: not move.at_source(f"{SLOTS} AND active"))
    move.source.execute(f"SELECT pg_drop_replication_slot(slot_name) FROM ({SLOTS}) AS slots")

    assert "no longer exists" in output_of(move.start_mover(), 1)
    refusal = move.run("cutover", "--yes", status=1)
    assert "no longer exists" in refusal
    assert "The application writes to the source" in refusal
    assert move.writable_sides() == {"source"}
    move.run("abandon", "--yes")
    assert move.at_source(TRACES) == []


@pytest.mark.long
def test_the_slot_counts_as_growing_while_the_mover_is_cut_off_from_the_source(move: Move) -> None:
    def progress() -> Progress:
        move.source.execute(ADD_NOTE)
        return move.record.read(Progress)

    mover = move.follow()
    eventually(lambda: progress().wal_bytes_per_s > 0, mover.output)
    move.cut_off_source()
    eventually(lambda: "does not answer" in progress().problem, mover.output)
    cut_off_at = progress().reported_at
    # This report has certainly not seen the slot.
    eventually(lambda: progress().reported_at > cut_off_at + INTERVAL_S, mover.output)
    slot_bytes = progress().slot_bytes
    eventually(lambda: progress().slot_bytes > slot_bytes, mover.output)


# -- orders


@pytest.mark.long
def test_the_grants_of_a_move_are_logged_with_its_operator(move: Move) -> None:
    move.source.execute("GRANT SELECT ON notes TO PUBLIC")
    stop(move.follow())
    entries = [json.loads(data) for (data,) in move.operator.query(f"SELECT data FROM {audit.TABLE}")]
    grants = [entry for entry in entries if entry["what"] == f"change privileges of table notes in {move.database}"]
    assert {(entry["by"], entry["via"]) for entry in grants} == {(getpass.getuser(), "command")}


@pytest.mark.long
def test_all_orders_work_without_a_mover(move: Move) -> None:
    stop(move.follow())
    move.source.execute(ADD_NOTE)
    assert "Both sides are equal: 1 table, 3 rows." in move.run("verify")

    move.source.execute(ADD_NOTE)
    move.run("cutover", "--yes")
    assert move.are_sides_equal()
    assert move.at_source(SLOTS) == []
    assert move.writable_sides() == {"store"}

    move.run("back", "--yes")
    assert move.are_sides_equal()
    assert move.at_source(TRACES) == []
    assert move.writable_sides() == {"source"}

    move.cut_off_source()  # nothing is left to do there
    move.run("abandon", "--yes")
    assert find_database(move.operator, move.database) is None


@pytest.mark.long
def test_an_order_in_the_wrong_phase_or_without_confirmation_changes_nothing(move: Move) -> None:
    assert "not confirmed" in move.run("start", move.address, status=1)
    assert "There is no move" in move.run("cutover", "--yes", status=1)
    assert move.at_source(TRACES) == []

    move.follow()
    for subcommand in ("back", "finish"):
        assert "not possible in the phase 'following'" in move.run(subcommand, "--yes", status=1)
    for subcommand in ("cutover", "abandon"):
        assert "not confirmed" in move.run(subcommand, status=1)
    assert move.writable_sides() == {"source"}

    move.run("cutover", "--yes")
    assert "not possible in the phase 'moved'" in move.run("abandon", "--yes", status=1)
    assert "The store takes the writes" in move.run("cutover", "--yes")
    assert move.writable_sides() == {"store"}


@pytest.mark.long
def test_an_open_writer_fails_the_cutover_and_is_named(move: Move) -> None:
    mover = move.follow()
    # The first attempt cannot add the trigger. The second one has it, and cannot raise the write fence.
    for _ in range(2):
        with move.connect() as writer, writer.transaction():
            writer.execute(ADD_NOTE)
            assert f"process {writer.info.backend_pid} " in move.run("cutover", "--yes", status=1)
            assert move.writable_sides() == {"source"}
        prepare_write_fence(move.source, move.record.read(Identity).name, TIMEOUT_S)
    assert mover.is_running
    move.run("cutover", "--yes")
    assert move.are_sides_equal()


@pytest.mark.long
def test_an_enabled_subscription_fails_the_cutover(move: Move) -> None:
    move.source.execute("CREATE SUBSCRIPTION feed CONNECTION 'port=1' PUBLICATION news WITH (connect = false)")
    try:
        move.source.execute("ALTER SUBSCRIPTION feed ENABLE")
        move.follow()
        assert "the store would never get: feed" in move.run("cutover", "--yes", status=1)
        assert move.writable_sides() == {"source"}
        move.source.execute("ALTER SUBSCRIPTION feed DISABLE")
        move.run("cutover", "--yes")
        assert move.writable_sides() == {"store"}
    finally:
        # A database with a subscription cannot be dropped.
        move.source.execute(f"SET txstore.mover = '{move.record.read(Identity).name}'")
        move.source.execute("ALTER SUBSCRIPTION feed DISABLE; ALTER SUBSCRIPTION feed SET (slot_name = NONE)")
        move.source.execute("DROP SUBSCRIPTION feed")


@pytest.mark.long
def test_an_open_writer_fails_verify_and_the_mover_goes_on(move: Move) -> None:
    mover = move.follow()
    with move.connect() as writer, writer.transaction():
        writer.execute(ADD_NOTE)
        assert "is still open after" in move.run("verify", status=1)
        move.source.execute(ADD_NOTE)
        eventually(move.are_sides_equal, mover.output)
    move.run("verify")


@pytest.mark.long
def test_verify_does_not_disturb_a_cutover(move: Move) -> None:
    move.follow()
    with move.held_switch("cutover") as command:
        assert "is waiting for `cutover`" in move.run("verify", status=1)
    output_of(command, 0)


@pytest.mark.long
def test_abandon_ends_a_copy(move: Move) -> None:
    move.source.execute("INSERT INTO notes (body) SELECT md5(n::text) FROM generate_series(1, 500000) AS n")
    mover = move.start_mover()
    eventually(lambda: move.phase == Phase.COPYING, mover.output)
    move.run("abandon", "--yes")

    assert f"{move.database}: {Phase.FOLLOWING}" not in output_of(mover, 0)
    assert move.at_source(TRACES) == []
    assert move.phase is None
    assert find_database(move.operator, move.database) is None


@pytest.mark.long
@pytest.mark.parametrize("subcommand", ["abandon", "finish"])
def test_a_move_ends_without_its_source_only_if_that_is_gone(move: Move, subcommand: str) -> None:
    mover = move.follow()
    if subcommand == "finish":
        move.run("cutover", "--yes")
    assert "The source answers" in move.run(subcommand, "--yes", "--without-source", status=1)

    move.cut_off_source()
    assert "If the source still exists" in move.run(subcommand, "--yes", "--without-source")
    output_of(mover, 0)
    assert move.phase is None
    if subcommand == "finish":
        move.store.execute("ALTER TABLE notes ADD COLUMN extra int")
    else:
        assert find_database(move.operator, move.database) is None


@pytest.mark.long
def test_back_has_every_commit_after_the_history_has_expired(move: Move) -> None:
    def has_expired() -> bool:
        """A feed does not hold the history back."""
        move.store.execute(ADD_NOTE)
        with suppress(SnapshotTooOld):
            move.store.changes("notes", after=changed_ts)
            return False
        return True

    stop(move.follow())
    move.run("cutover", "--yes")
    move.store.execute("DELETE FROM notes WHERE id = 1")
    move.store.execute("UPDATE notes SET body = 'changed'")
    changed_ts = dump.now(move.operator)
    eventually(has_expired)

    move.run("back", "--yes")
    assert move.are_sides_equal()
    assert move.writable_sides() == {"source"}


@pytest.mark.long
def test_back_succeeds_even_if_the_removal_after_it_fails(move: Move) -> None:
    stop(move.follow())
    move.run("cutover", "--yes")
    with move.connect() as reader, reader.transaction():
        reader.execute(NOTES)  # so the write fence's trigger cannot be dropped
        assert "could not lock" in move.run("back", "--yes")
        assert move.writable_sides() == {"source"}
    output_of(move.start_mover(), 0)
    assert move.at_source(TRACES) == []


@pytest.mark.long
@pytest.mark.parametrize("hours", [-1, 1])
def test_a_command_and_the_mover_may_have_different_clocks(move: Move, tmp_path: Path, hours: int) -> None:
    mover = move.follow()
    # Under libfaketime, `time.sleep` fails.
    wrong_clock = f"import time; true_time = time.time; time.time = lambda: true_time() + {hours * 3_600}"
    (tmp_path / "sitecustomize.py").write_text(wrong_clock)
    move.variables = {"PYTHONPATH": str(tmp_path)}
    assert "Mover: runs on" in move.run("status")
    assert "another mover" not in move.run("cutover", "--yes")

    with move.held_switch("back") as command:
        command.kill()
        eventually(lambda: move.writable_sides() == {"store"}, mover.output)
    mover.kill()
    eventually(lambda: "Mover: silent for" in move.run("status"))


@pytest.mark.long
def test_a_command_leaves_another_database_at_the_sources_address_alone(move: Move) -> None:
    stop(move.follow())
    move.source.close()
    eventually(lambda: not move.admin.execute(f"SELECT {MOVERS}", [move.database]).rowcount)
    move.admin.execute(f"ALTER DATABASE {move.database} RENAME TO old_{move.database}")
    move.admin.execute(f"CREATE DATABASE {move.database}")
    move.source = move.connect()
    move.source.execute(SCHEMA)

    for subcommand in ("cutover", "abandon"):
        assert "leads to another database" in move.run(subcommand, "--yes", status=1)
    assert move.at_source(TRACES) == []
    assert move.phase == Phase.FOLLOWING
    move.run("abandon", "--yes", "--without-source")
    move.admin.execute(f"DROP DATABASE old_{move.database}")


@pytest.mark.long
def test_a_missing_password_does_not_count_as_a_lost_source(move: Move) -> None:
    ((rules_file,),) = move.admin.execute("SHOW hba_file")
    rules = Path(rules_file)
    stop(move.follow())
    rules.write_text(f"host {move.database} all all scram-sha-256\n{rules.read_text()}")
    move.admin.execute("SELECT pg_reload_conf()")

    def is_refused() -> bool:
        with suppress(psycopg.OperationalError):
            move.connect().close()
            return False
        return True

    eventually(is_refused)
    assert "asks for a password" in move.run("abandon", "--yes", "--without-source", status=1)
    assert move.phase == Phase.FOLLOWING


@pytest.mark.long
def test_a_late_confirmation_does_not_end_the_next_move(move: Move, monkeypatch: pytest.MonkeyPatch) -> None:
    def move_again_and_say_yes(_question: str) -> str:
        move.run("abandon", "--yes")
        move.follow()
        return "y"

    mover = move.follow()
    move.run("cutover", "--yes")
    move.run("back", "--yes")
    output_of(mover, 0)
    monkeypatch.setattr("builtins.input", move_again_and_say_yes)
    with pytest.raises(MoveError, match="has ended meanwhile"):
        MoveCommand()._order(move.operator, action=Action.ABANDON, database=move.database, without_source=False)
    assert move.phase == Phase.FOLLOWING


@pytest.mark.long
def test_the_reported_pause_includes_earlier_attempts(move: Move) -> None:
    move.follow()
    with move.held_switch("cutover") as command:
        time.sleep(HELD_S)
    reported = re.search(r"([\d.]+) s after", output_of(command, 0))
    assert reported is not None
    assert float(reported[1]) >= HELD_S


# -- interruptions


@pytest.mark.long
def test_a_cutover_does_not_happen_after_its_command_was_interrupted(move: Move) -> None:
    move.follow()
    with move.held_switch("cutover") as command:
        command.process.terminate()
        output_of(command, 130)
        assert move.writable_sides() == {"source"}
    eventually(move.are_sides_equal)


@pytest.mark.long
def test_a_command_that_loses_its_terminal_gives_the_writes_back_without_a_mover(move: Move) -> None:
    stop(move.follow())
    with move.held_switch("cutover") as command:
        command.process.send_signal(signal.SIGHUP)
        output_of(command, 130)
        assert move.writable_sides() == {"source"}


@pytest.mark.long
def test_a_check_that_stops_the_way_back_can_be_dropped_at_the_source(move: Move) -> None:
    move.source.execute("CREATE TABLE offers (id int PRIMARY KEY, until timestamptz CHECK (until > now()))")
    stop(move.follow())
    move.run("cutover", "--yes")
    move.store.execute("INSERT INTO offers VALUES (1, now() + interval '1 microsecond')")
    assert "drop the source's constraint" in move.run("back", "--yes", status=1)
    assert move.writable_sides() == {"store"}

    with move.source.transaction():
        move.source.execute(f"SET LOCAL txstore.mover = '{move.record.read(Identity).name}'")
        move.source.execute("ALTER TABLE offers DROP CONSTRAINT offers_until_check")
    move.run("back", "--yes")
    assert move.at_source("SELECT id FROM offers") == [(1,)]


@pytest.mark.long
def test_a_source_with_too_many_sequences_for_the_way_back_is_refused(move: Move) -> None:
    for number in range(MAX_SEQUENCES):
        move.source.execute(f"CREATE SEQUENCE counter_{number}")
    assert f"has {MAX_SEQUENCES + 2} sequences" in output_of(move.start_mover(), 1)
    assert move.at_source(TRACES) == []


@pytest.mark.long
@pytest.mark.parametrize("has_mover", [True, False])
def test_an_interrupted_return_opens_the_store_while_the_source_is_down(move: Move, has_mover: bool) -> None:
    mover = move.follow()
    move.run("cutover", "--yes")
    if not has_mover:
        stop(mover)
    with move.held_switch("back") as command:
        move.cut_off_source()
    command.process.terminate()
    output_of(command, 130)
    assert move.writable_sides() == {"store"}


@pytest.mark.long
def test_a_second_mover_waits_and_a_command_tells_of_a_mover_that_hangs(move: Move) -> None:
    first = move.follow()
    second = move.start_mover()
    eventually(lambda: "another mover is running" in second.output(), second.output)

    first.process.send_signal(signal.SIGSTOP)
    move.source.execute(ADD_NOTE)
    command = move.start("verify")
    eventually(lambda: "end it if it hangs" in command.output(), command.output)
    first.kill()
    assert "Both sides are equal: 1 table, 3 rows." in output_of(command, 0)

    move.source.execute(ADD_NOTE)
    eventually(move.are_sides_equal, second.output)
