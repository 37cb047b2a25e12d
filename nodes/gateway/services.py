"""Lists what the gateway provides to the code that runs statements, so that this code need not import the gateway."""

from __future__ import annotations

from typing import Protocol

from nodes.gateway.attempts import Attempts
from nodes.gateway.inquiries import Inquiries
from nodes.gateway.reads import Reads
from nodes.gateway.sequences import Sequences
from nodes.gateway.statements import Statements
from nodes.gateway.surroundings import Surroundings
from nodes.reports.statistics import Statistics
from txstore.protocol.requests import Request


class Services(Protocol):
    """`Gateway` implements this."""

    surroundings: Surroundings
    attempts: Attempts
    inquiries: Inquiries
    reads: Reads
    sequences: Sequences
    statements: Statements
    statistics: Statistics

    def admit(self, request: Request, user: int = 0) -> None: ...
