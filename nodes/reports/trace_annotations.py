"""Checks the annotations that programs add to the traces of transactions.

An *annotation*, called a note in error messages, is a step that a program took outside the store, such as preparing a
transaction in its own database (`Cluster.annotate`).

*Invariants*: an annotation decides nothing, and its size is bounded. A message's annotations are kept all together or
not at all.

*Left out*: whether an annotation is true. A program's clock may differ from those of the nodes.
"""

from __future__ import annotations

from nodes.gateway.authorization.ownership import SYSTEM_USER, ownership_error
from txstore.errors import BadRequest, NotFound, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import MAX_ANNOTATIONS, TraceAnnotation, TraceStep

MAX_CHARACTERS = 200  # limits each text in an annotation
LAST_US = 253_402_300_800_000_000  # the year 10000, which no page can show


def steps_of(batch: list[TraceAnnotation], cluster_id: bytes, user: int) -> list[tuple[bytes, TraceStep]]:
    """Returns (transaction, step) for each annotation. Raises a StoreError if any annotation is refused."""
    if len(batch) > MAX_ANNOTATIONS:
        raise BadRequest(f"at most {MAX_ANNOTATIONS} notes are taken at once, not {len(batch)}; none was kept")
    return [_step_of(annotation, cluster_id, user) for annotation in batch]


def _step_of(annotation: TraceAnnotation, cluster_id: bytes, user: int) -> tuple[bytes, TraceStep]:
    try:
        txn = ids.from_text(annotation.id)
    except ValueError as error:
        raise NotFound(f"no such transaction: {error}; no note was kept") from error
    if refusal := _refusal(txn, annotation, cluster_id, user):
        raise refusal
    # The step's node is 0, because no node took it.
    return txn, TraceStep(
        annotation.at_us, 0, annotation.group, annotation.step, {"note": annotation.detail} if annotation.detail else {}
    )


def _refusal(txn: bytes, annotation: TraceAnnotation, cluster_id: bytes, user: int) -> StoreError | None:
    """Returns the error for an annotation that is invalid or not this user's to make, or else None."""
    if not ids.belongs_to(txn, cluster_id):
        return NotFound("no such transaction: the id was issued by another cluster; no note was kept")
    if user != SYSTEM_USER and (refusal := ownership_error(txn, user)):
        return refusal
    if not 0 < annotation.at_us < LAST_US:
        return BadRequest(f"{annotation.at_us} is not a time in microseconds since 1970; no note was kept")
    if not annotation.step or not annotation.group:
        return BadRequest("a note must name its step and its group; no note was kept")
    if max(map(len, (annotation.step, annotation.group, annotation.detail))) > MAX_CHARACTERS:
        return BadRequest(f"a text of a note has at most {MAX_CHARACTERS} characters; no note was kept")
    return None
