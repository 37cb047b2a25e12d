"""Defines how a statement stops when it needs more than its run has got: the right to write, an advisory lock, or the
rows of a statistics view.

The gateway provides what was missing, and restarts the statement (nodes/gateway/failures/restarts.py). A client sees
these errors only where the statement cannot run again.
"""

from __future__ import annotations

import msgspec

from txstore.errors import BadRequest, ErrorInfo, NotSupported
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.requests import NO_SEED, RandomSeed

STOPPED = "stopped_statement"  # an error carries it from the worker to the session, within one node
FIRES_TRIGGERS = "fires_triggers"  # the error of a TRUNCATE has this detail if it must run as code


class SelectWrites(BadRequest):
    """Reports that a SELECT writes or locks, perhaps in a function. The run has drawn its random values from `seed`."""

    def __init__(self, seed: RandomSeed) -> None:
        super().__init__("cannot write or lock rows in a read-only transaction", sqlstate="25006")
        self.seed = seed


class SelectLocks(SelectWrites):
    """Reports that the plan of a SELECT locks rows, perhaps through a view, and can change nothing. It has not run."""


class StoppedStatement(msgspec.Struct, array_like=True):
    """Describes a statement that has stopped for something that only its session can provide. It is undone.

    `request` asks for an advisory lock, or for the rows of a statistics view. The next run gets the values that this
    one has `drawn` from sequences (`Statement.drawn`), and the same random `seed`.
    """

    request: Effect
    drawn: dict[int, tuple[int, bool, int]] | None = None
    seed: RandomSeed = NO_SEED

    @property
    def needs_lock(self) -> bool:
        return self.request.kind != EffectKind.NEEDS_ROWS

    def as_error(self) -> NotSupported:
        """Returns the error that carries this record. Its message is for a client whose statement cannot run again."""
        if self.needs_lock:
            message = "an advisory lock at this place: take it in an earlier statement"
        else:
            message = "a statistics view at this place: read it in a plain query"
        return NotSupported(message, detail={STOPPED: self})


def stopped_statement(error: ErrorInfo | None) -> StoppedStatement | None:
    """Returns the `StoppedStatement` that an error carries, or None for any other error.

    The error keeps the returned object, so whatever the caller sets in it travels on with the error.
    """
    if error is None or STOPPED not in error.detail:
        return None
    stopped = error.detail[STOPPED] = msgspec.convert(error.detail[STOPPED], StoppedStatement)
    return stopped
