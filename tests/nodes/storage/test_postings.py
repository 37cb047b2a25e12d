"""The postings of an inverted index follow its entries through commits, spills, pruning, splits and rewinding."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path
from typing import Any

from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.gather import changes, indexes, rows, token_searches, tokens
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.token_queries import TokenQuery
from nodes.sql.images import Image
from nodes.sql.schema import SHARD_SLOTS, TEXT, Change, EntryKind, IndexDef, IndexKey, KeyTokens, TableDef, TokenKind
from nodes.sql.shard_map import ShardMap
from nodes.storage.sqlite.child import ChildEngine, key_filter
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.rewind import rewind_shard
from nodes.storage.sqlite.split import CopySlots
from nodes.storage.sqlite.view import StoreView
from tests.nodes.storage.bank import ACCOUNTS, apply, collect_garbage, define, is_intact

KEY = IndexKey("tags", TEXT, column=2, tokens=KeyTokens(TokenKind.ARRAY, "tags"))
INDEX = indexes.laid_out(
    TableDef(3, "by_tags", 1, 1, (), (), (), kind=EntryKind.INDEX, depends_on=("accounts",), detail=IndexDef((KEY,))),
    ACCOUNTS,
)
CONTEXT = ReadContext(0, ShardMap(1))
TAGS = "xyz"

Tags = dict[int, str]  # the one tag of each row


def search(tag: str) -> Fragment:
    (token,) = tokens.of_array(f"{{{tag}}}")
    return token_searches.read_plan(CONTEXT, INDEX, TokenQuery(0, [f'"a{token}"']), 1_000).parts["s1"][0]


def ids_in(answer: ShardRows) -> set[int]:
    return {entry[0] for entry in rows.unpack(INDEX, [answer.rows[0][1]])}


def having(state: Tags, tag: str) -> set[int]:
    return {id for id in state if state[id] == tag}


def change(engine: SqliteEngine, rng: random.Random, old: Tags) -> tuple[Tags, list[Image]]:
    """Evaluates some random inserts, updates and deletes. Returns the new tags, and the images."""
    new = {
        id: tag
        for id, tag in (old | {rng.randrange(30): rng.choice(TAGS + "-") for _ in range(8)}).items()
        if tag != "-"
    }
    removed, added = (
        [indexes.entry(INDEX, [f"{{{tag}}}"], [id]) for id, tag in sorted(one.items() - other.items())]
        for one, other in ((old, new), (new, old))
    )
    (step,) = changes.steps(CONTEXT, [changes.TableDelta(INDEX, removed, added)])
    return new, engine.evaluate(step["s1"]).images


def check(engine: SqliteEngine, states: dict[int, Tags]) -> None:
    """Each snapshot finds at least its rows, and the newest one finds no others."""
    for tag in TAGS:
        for ts, state in states.items():
            assert ids_in(engine.read(search(tag), ts)) >= having(state, tag)
        expected = having(states[max(states)], tag)
        assert (
            ids_in(engine.read(search(tag), max(states))) == ids_in(engine.evaluate([search(tag)]).rows[0]) == expected
        )


def posted(engine: Any) -> int:
    return len(engine._main.read("SELECT rowid FROM t3_1__postings"))


def test_a_search_finds_the_entries_of_every_snapshot_and_of_its_transaction(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with closing(SqliteEngine(tmp_path / "s1.db")) as engine, closing(StoreView(tmp_path / "s1.db")) as view:
        define(engine, Change(1, (INDEX,)), 1)
        states: dict[int, Tags] = {10: {}}
        assert ids_in(view.read(search("x"), 10)) == ids_in(view.evaluate([search("x")]).rows[0]) == set()
        for ts in range(20, 400, 10):
            new, images = change(engine, rng, states[max(states)])
            for evaluator in (engine, view):
                assert ids_in(evaluator.evaluate([search("x")], images).rows[0]) >= having(new, "x")
            if rng.random() < 0.3:
                engine.begin()
                engine.spill(b"large", 1, images, ts)
                engine.commit()
                assert ids_in(engine.evaluate([search("x")]).rows[0]) == having(new, "x")
                assert ids_in(engine.read(search("x"), ts + 1)) >= having(states[max(states)], "x")
                engine.begin()
                engine.undo_spill(b"large", 1)
                engine.commit()
            else:
                apply(engine, images, ts)
                states[ts] = new
            if len(states) > 6:
                del states[min(states)]
                collect_garbage(engine, min(states), limit=3)
            check(engine, states)

        slots = range(SHARD_SLOTS // 2)
        CopySlots(str(tmp_path / "s2.db"), slots.start, slots.stop).run(engine)
        is_kept = key_filter(ACCOUNTS, slots)
        with closing(ChildEngine(tmp_path / "s2.db", slots)) as child:
            new, images = change(engine, rng, states[max(states)])
            apply(child, images, 500)
            later = states | {500: new}
            check(child, {ts: {id: tag for id, tag in state.items() if is_kept([id])} for ts, state in later.items()})

        del states[max(states)]
        rewind_shard(engine, max(states), 1)
        check(engine, states)
        collect_garbage(engine, 600)
        assert posted(engine) == len(states[max(states)])
        assert is_intact(engine)
        define(engine, Change(2, dropped=(INDEX.id,)), 700)
        collect_garbage(engine, 700, limit=5)
        assert not engine._main.read("SELECT name FROM sqlite_schema WHERE name LIKE 't3%'")
