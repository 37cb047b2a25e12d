"""Defines the errors of a move. Each message says what went wrong and what to do, and has no password.

MoveError               the mover stops, or refuses a request; somebody has to act
├── SourceUnavailable   the source does not answer; the mover tries again
├── SchemaChanged       one side no longer has the schema that was copied
├── SlotLost            the source no longer has the changes that the store lacks
├── Diverged            a change does not fit the rows of the side that should get it
├── Blocked             another transaction at the source has kept a lock for too long
├── PasswordMissing     the source asks for a password, and none was given
├── UnfitRows           the store lacks rows that it cannot hold, so there is no cutover
└── WriteFenceBlocked   the application's transactions have not ended in time; nothing was changed
"""

from txstore.client.transaction import NOT_OPEN
from txstore.errors import (
    ExpectationFailed,
    NotFound,
    OutcomeUnknown,
    ResultsLost,
    StoreError,
    TransactionAborted,
    Unavailable,
)

RETRY_S = 1.0  # after an error that may pass


class MoveError(Exception):
    """A move cannot go on as it was asked to."""


class SourceUnavailable(MoveError):
    """The source does not answer, or has ended the connection."""


class SchemaChanged(MoveError):
    """The schema has changed since it was copied. The message names the objects."""


class SlotLost(MoveError):
    """The replication slot is gone, is invalid, or has moved past what the store has applied."""


class Diverged(MoveError):
    """A row that should be changed is missing, or one that should be added conflicts with another."""


class Blocked(MoveError):
    """Other transactions at the source have kept their locks for too long, so a statement did not happen."""


class PasswordMissing(MoveError):
    """The source answers, and asks for a password that the mover does not have."""


class UnfitRows(MoveError):
    """The source has rows that the store cannot hold. The message names them."""


class WriteFenceBlocked(MoveError):
    """The source's writes could not be stopped in time, so they go on."""


def is_transient(error: Exception) -> bool:
    """Returns whether a new attempt, which begins by reading the record, may get past the error."""
    if not isinstance(error, StoreError):
        return isinstance(error, SourceUnavailable)
    # ExpectationFailed comes from the record's guard, and NotFound from a node that has forgotten a transaction.
    kinds = (Unavailable, OutcomeUnknown, ResultsLost, TransactionAborted, ExpectationFailed, NotFound)
    return error.info.retryable or isinstance(error, kinds) or error.info.sqlstate == NOT_OPEN


def is_outage(error: StoreError) -> bool:
    """Returns whether the same transaction may get past the error, within the same attempt."""
    return is_transient(error) and not isinstance(error, ExpectationFailed)
