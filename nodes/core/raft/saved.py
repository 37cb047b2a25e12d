"""Recovers a replica's persistent state from its journal records (the Raft paper, figure 2)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from nodes.core.membership import Configuration, Joined
from nodes.core.raft.log import RaftLog
from nodes.core.raft.messages import NOBODY, Compacted, HardState, LogSuffix
from nodes.core.replicated_log import START, Point
from txstore.errors import Corrupt


@dataclass(slots=True)
class Saved:
    """`joined` is None for a founding member."""

    log: RaftLog
    term: int = 0
    vote: int = NOBODY
    joined: Joined | None = None


def read(records: list[Any], known: Configuration) -> Saved:
    """Replays the records on top of the store's members, `known`. Raises Corrupt if no replica could have written
    them."""
    saved = Saved(RaftLog(_base_of(records), known=known))
    for record in records:
        if isinstance(record, LogSuffix):  # this is by far the most common record
            saved.log.replay(record)
        elif isinstance(record, HardState):
            if record.term < saved.term:
                raise Corrupt(f"term {record.term} is recorded after term {saved.term}")
            saved.term, saved.vote = record.term, record.vote
        elif isinstance(record, Compacted):
            if record.emptied:
                saved.log.truncate(saved.log.first_slot)
        elif isinstance(record, Joined):
            saved.joined = record
            saved.log.know(record.configuration)
        else:
            raise Corrupt(f"a {type(record).__name__} is not a record of a Raft replica")
    saved.log.check()
    if saved.log.last_epoch > saved.term:
        raise Corrupt(f"an entry of term {saved.log.last_epoch} is in a journal of term {saved.term}")
    return saved


def _base_of(records: list[Any]) -> Point:
    """Returns the base of the log according to the newest Compacted record."""
    for record in records[::-1]:
        if isinstance(record, Compacted):
            return Point(record.slot, record.epoch)
    return START
