"""Defines a piece of advice."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Advice:
    """One cause of slowness, the `evidence` for it, and its `remedy`, in words. `link` leads to a page with details.

    `statements` has pairs of a caption and a statement that is part of the evidence. `ddl` carries out the remedy.
    A rule puts keys and statements into these texts only for a user who may read the store.
    """

    cause: str
    evidence: str
    remedy: str
    link: str
    statements: tuple[tuple[str, str], ...] = ()
    ddl: str = ""
