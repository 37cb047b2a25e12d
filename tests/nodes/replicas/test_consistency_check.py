"""A shard's leader notifies a replica that its rows differ only if a majority agrees against it."""

from __future__ import annotations

import logging
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.core.consistency_check import DigestMismatch, DigestResponse
from nodes.core.engine import Digest
from nodes.core.membership import initial_configuration
from nodes.replicas.consistency_check import ConsistencyChecker

A, B, C = (Digest(letter, 0) for letter in (b"a", b"b", b"c"))
NUMBER = 7


class Group:
    group = "s1"
    now = 5
    driver = SimpleNamespace(log=logging.getLogger(__name__))

    def __init__(self, voters: int) -> None:
        self.configuration = initial_configuration(*range(1, voters + 1))
        self.notified: list[int] = []

    def send(self, node: int, target: str, message: Any) -> None:
        assert message == DigestMismatch(NUMBER)
        self.notified.append(node)


@pytest.mark.parametrize(
    ("digests", "notified", "is_compared"),
    [
        ([A, A, A], [], True),
        ([A, B, A], [2], True),
        ([B, A, A], [1], True),  # the leader itself
        ([A, B, C], [], False),
        ([A, B], [], False),  # the third does not answer, so there is no majority
        ([A, A], [], True),
        ([A], [], False),
    ],
)
def test_only_a_replica_that_differs_from_a_majority_is_notified(
    digests: list[Digest], notified: list[int], is_compared: bool
) -> None:
    group = Group(3)
    checker = ConsistencyChecker(group)  # type: ignore[arg-type]
    checker._request_id = NUMBER
    for node, digest in enumerate(digests, 1):
        checker.receive(node, DigestResponse(NUMBER, digest))
    checker._decide()
    assert group.notified == notified
    assert (checker.compared_at is not None) == is_compared


def test_an_answer_after_the_verdict_is_ignored() -> None:
    group = Group(3)
    checker = ConsistencyChecker(group)  # type: ignore[arg-type]
    checker._request_id = NUMBER
    checker.receive(1, DigestResponse(NUMBER, A))
    checker._decide()
    checker.receive(2, DigestResponse(NUMBER, B))
    checker.receive(3, DigestResponse(NUMBER, B))
    checker._decide()
    assert group.notified == []
