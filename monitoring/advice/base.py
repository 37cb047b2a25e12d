"""Defines a piece of advice."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Advice:
    """One cause of slowness, the `evidence` for it, and its `remedy`, in words. `link` leads to a page with details.

    A rule puts keys and statements into these texts only for a user who may read the store.
    """

    cause: str
    evidence: str
    remedy: str
    link: str
