"""Checks the notes that programs add to traces about their work elsewhere, such as in their own databases.

*Invariants*: a note decides nothing, and its size is bounded. A message's notes are kept all together or not at all.
*Left out*: whether a note is true. A program's clock may differ from those of the nodes.
"""

from __future__ import annotations

from nodes.gateway.ownership import PROGRAM, foreign
from txstore.errors import BadRequest, NotFound, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import MAX_NOTES, Note, Step

MAX_CHARACTERS = 200  # limits each text in a note
LAST_US = 253_402_300_800_000_000  # the year 10000, which no page can show


def steps_of(notes: list[Note], cluster_id: bytes, user: int) -> list[tuple[bytes, Step]]:
    """Returns (transaction, step) for each note. Raises a StoreError if any note is refused."""
    if len(notes) > MAX_NOTES:
        raise BadRequest(f"at most {MAX_NOTES} notes are taken at once, not {len(notes)}; none was kept")
    return [_step_of(note, cluster_id, user) for note in notes]


def _step_of(note: Note, cluster_id: bytes, user: int) -> tuple[bytes, Step]:
    try:
        txn = ids.from_text(note.id)
    except ValueError as error:
        raise NotFound(f"no such transaction: {error}; no note was kept") from error
    if refusal := _refusal(txn, note, cluster_id, user):
        raise refusal
    return txn, Step(note.at_us, 0, note.group, note.step, {"note": note.detail} if note.detail else {})


def _refusal(txn: bytes, note: Note, cluster_id: bytes, user: int) -> StoreError | None:
    if not ids.belongs_to(txn, cluster_id):
        return NotFound("no such transaction: the id was minted by another cluster; no note was kept")
    if user != PROGRAM and (refusal := foreign(txn, user)):
        return refusal
    if not 0 < note.at_us < LAST_US:
        return BadRequest(f"{note.at_us} is not a time in microseconds since 1970; no note was kept")
    if not note.step or not note.group:
        return BadRequest("a note must name its step and its group; no note was kept")
    if max(map(len, (note.step, note.group, note.detail))) > MAX_CHARACTERS:
        return BadRequest(f"a text of a note has at most {MAX_CHARACTERS} characters; no note was kept")
    return None
