"""A store tells a row that has taken the key of another from an updated one, as long as it keeps their versions."""

from __future__ import annotations

from pathlib import Path

import msgspec

from nodes.core.engine import Watermarks
from nodes.sql.images import Image
from nodes.storage.sqlite.engine import SqliteEngine
from tests.nodes.storage.bank import commits, reads, rows_at, with_accounts, writes
from txstore.protocol.versions import VersionScan, VersionsPage

REINSERT = [writes("DELETE FROM t2_1 WHERE id = 1"), writes("INSERT INTO t2_1 (id) VALUES (1)")]


def reinserts_in(engine: SqliteEngine, after: int, until: int) -> dict[int, bool | None]:
    """Returns `is_reinsert` of each account that has a version between the timestamps."""
    fragment = reads("")
    fragment.versions = VersionScan("s1", after, until, [2])
    page = msgspec.msgpack.decode(engine.read(fragment, until).rows[0][0], type=VersionsPage)
    return {int(row.values[0] or 0): row.is_reinsert for row in page.rows if row.values}


def collect_garbage(engine: SqliteEngine, horizon: int) -> None:
    engine.begin()
    engine.set_watermarks(Watermarks(0, 0, horizon, 100))
    engine.commit()
    while engine.collect_garbage(100):
        pass


def test_a_delete_and_an_insert_or_a_shifted_key_is_no_update() -> None:
    engine = with_accounts(SqliteEngine(None), (1, 100), (2, 100), (3, 100), (4, 100))
    shift = [writes("DELETE FROM t2_1 WHERE id = 3"), writes("UPDATE t2_1 SET id = 3 WHERE id = 4")]
    commits(engine, 20, *REINSERT, *shift, writes("UPDATE t2_1 SET balance = 5"))
    commits(engine, 30, writes("UPDATE t2_1 SET balance = 6"))
    assert reinserts_in(engine, 19, 20) == {1: True, 2: False, 3: True}
    assert reinserts_in(engine, 20, 30) == {1: False, 2: False, 3: False}


def test_the_reinserts_of_spills_last_until_they_are_undone_or_their_commit_expires() -> None:
    engine = with_accounts(SqliteEngine(None), (1, 100), (2, 100), (3, 100))
    engine.begin()
    engine.spill(b"txn", 1, [Image(2, [1], 10, [1, 5, None], is_reinsert=True), Image(2, [2], 10, None)], 20)
    engine.spill(b"txn", 2, [Image(2, [3], 10, [3, 5, None], is_reinsert=True)], 21)
    engine.undo_spill(b"txn", 2)
    engine.spill(b"txn", 2, [Image(2, None, 0, [2, 5, None]), Image(2, [3], 10, [3, 6, None])], 22)
    engine.publish_spills(b"txn", 30)
    engine.commit()
    collect_garbage(engine, 29)
    assert reinserts_in(engine, 29, 30) == {1: True, 2: True, 3: False}
    collect_garbage(engine, 30)
    assert not engine._main.read("SELECT 1 FROM engine_reinserts")


def test_commits_between_the_spills_of_others_are_read_in_their_own_place() -> None:
    """While `txn` has spills, one commit reinserts the account 2, and another transaction's spill is discarded."""
    engine = with_accounts(SqliteEngine(None), (1, 100), (2, 100), (3, 100))
    engine.begin()
    engine.spill(b"txn", 1, [Image(2, [1], 10, [1, 5, None])], 20)
    engine.install([Image(2, [2], 10, [2, 6, None], is_reinsert=True)], 21)
    engine.spill(b"other", 1, [Image(2, [3], 10, None)], 22)
    engine.discard_spills(b"other", 0)
    engine.spill(b"txn", 2, [Image(2, [2], 21, [2, 7, None])], 23)
    engine.publish_spills(b"txn", 30)
    engine.commit()
    for is_purged in (False, True):
        if is_purged:
            engine.begin()
            engine.purge_spill(2)
            engine.commit()
        balances = [[row[1] for row in rows_at(engine, ts)] for ts in (20, 21, 29, 30)]
        assert balances == [[100, 100, 100], [100, 6, 100], [100, 6, 100], [5, 7, 100]]
        assert (reinserts_in(engine, 19, 29), reinserts_in(engine, 29, 30)) == ({2: True}, {1: False, 2: False})
        changed = [[engine.may_have_changed(2, [[id]], ts) for id in (1, 2, 3)] for ts in (29, 30)]
        assert changed == [[True, True, False], [False, False, False]]
    assert engine.discarded() == {}


def test_an_old_store_does_not_know_about_its_earlier_commits(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100), (2, 100))
    commits(engine, 20, *REINSERT)
    collect_garbage(engine, 0)
    engine._main.execute("DROP TABLE engine_reinserts; UPDATE engine_state SET largest_ts = 20")
    engine.close()
    engine = SqliteEngine(tmp_path / "s1.db")
    assert reinserts_in(engine, 19, 20) == {1: None}
    commits(engine, 21, *REINSERT, writes("UPDATE t2_1 SET balance = 5"))
    assert (reinserts_in(engine, 19, 20), reinserts_in(engine, 20, 21)) == ({1: None}, {1: True, 2: False})
    engine.close()
