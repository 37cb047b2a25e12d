"""Makes a store on disk, and damages it."""

from __future__ import annotations

from pathlib import Path

from nodes.storage.sqlite.engine import SqliteEngine
from tests.nodes.storage.bank import commits, with_accounts, writes

MARKER = "a note that is easy to find"


def create_store(path: Path) -> None:
    """Creates a bank with MARKER in account 5."""
    engine = with_accounts(SqliteEngine(path), *((number, 100) for number in range(200)))
    commits(engine, 20, writes("UPDATE t2_1 SET note = ? WHERE id = 5", MARKER))
    engine.close()


def flip(path: Path, at: int = -1) -> None:
    """Flips one bit at the offset `at`, or in MARKER."""
    content = bytearray(path.read_bytes())
    at = content.index(MARKER.encode()) if at < 0 else at
    content[at] ^= 1
    path.write_bytes(content)
