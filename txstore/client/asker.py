"""Wraps the pool for one user: every message sent through an `Asker` carries that user's number."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from txstore.client.exchange import Answer, GivesUp
from txstore.client.health import Candidates
from txstore.client.pool import Pool
from txstore.client.surroundings import Deadline
from txstore.errors import BadRequest
from txstore.protocol import ids
from txstore.protocol.messages import Failed, FromClient


class Asker:
    """User 0 is the program that holds the cluster secret. Raises BadRequest if `user` does not fit in an id."""

    __slots__ = ("_pool", "user", "surroundings")

    def __init__(self, pool: Pool, user: int) -> None:
        if not 0 <= user <= ids.MAX_USER:
            raise BadRequest(f"a user is a number from 0 to {ids.MAX_USER}, not {user}; nothing was asked")
        self.surroundings = pool.surroundings
        self._pool = pool
        self.user = user

    def age_of(self, id: str) -> str:
        """Returns the age that retries inherit from this attempt, or "" if a faulty node sent an invalid id."""
        try:
            return self._pool.ages.to_text(ids.age_of(ids.from_text(id)))
        except ValueError:
            return ""

    def candidates(self, number: int = 0) -> Candidates:
        return self._pool.candidates(number)

    def gateways(self) -> Candidates:
        return self._pool.gateways()

    def in_order(self) -> Candidates:
        return self._pool.in_order()

    def ask(
        self,
        candidates: Candidates,
        question: Callable[[int], FromClient],
        answer: type[Answer],
        begin: Deadline,
        until: Deadline,
        gives_up: GivesUp,
    ) -> Coroutine[Any, Any, tuple[Answer | Failed, str]]:

        def of_user(number: int) -> FromClient:
            message = question(number)
            message.user = self.user
            return message

        return self._pool.ask(candidates, of_user, answer, begin, until, gives_up)
