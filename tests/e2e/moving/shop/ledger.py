"""Defines what the clients note about their transactions, and the signals that control them."""

from __future__ import annotations

from enum import Enum, StrEnum

import msgspec

REFUSED = "25006"  # the sqlstate of a side that takes no writes


class Side(StrEnum):
    """Names the two databases."""

    SOURCE = "source"
    STORE = "store"

    @property
    def other(self) -> Side:
        return Side.STORE if self == Side.SOURCE else Side.SOURCE


class Outcome(StrEnum):
    """Says what a client knows about one of its transactions."""

    ACKNOWLEDGED = "acknowledged"
    UNCERTAIN = "uncertain"  # its COMMIT got no answer
    FAILED = "failed"


class Entry(msgspec.Struct):
    """One attempt of a client. The times are monotonic ones, which all processes of a host share.

    `committing_at` is just before the COMMIT was sent. It and `step` are 0 if the attempt did not get that far.
    """

    client: int
    attempt: int
    side: Side
    outcome: Outcome = Outcome.FAILED
    step: int = 0
    committing_at: float = 0.0
    ended_at: float = 0.0
    sqlstate: str = ""
    error: str = ""


class Signal(Enum):
    """Lists the bytes that a client reads between two attempts. It sends each one back, apart from the last."""

    TRY_STORE = b"s"  # earlier log-ins would fail, and the store would lock the role out
    PAUSE = b"p"
    RESUME = b"r"
    END = b""
