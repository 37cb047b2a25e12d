"""A shard's leader notifies a replica that its rows differ only if a majority agrees against it."""

from __future__ import annotations

import logging
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.core.comparison import Compared, Differs
from nodes.core.digests import Digest
from nodes.core.membership import founded
from nodes.replicas.comparison import Comparison

A, B, C = (Digest(letter, 0) for letter in (b"a", b"b", b"c"))
NUMBER = 7


class Group:
    group, now = "s1", 5
    driver = SimpleNamespace(log=logging.getLogger(__name__))

    def __init__(self, voters: int) -> None:
        self.configuration = founded(*range(1, voters + 1))
        self.told: list[int] = []

    def send(self, node: int, target: str, message: Any) -> None:
        assert message == Differs(NUMBER)
        self.told.append(node)


@pytest.mark.parametrize(
    ("digests", "told", "is_compared"),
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
    digests: list[Digest], told: list[int], is_compared: bool
) -> None:
    group = Group(3)
    comparison = Comparison(group)  # type: ignore[arg-type]
    comparison._number = NUMBER
    for node, digest in enumerate(digests, 1):
        comparison.receive(node, Compared(NUMBER, digest))
    comparison._judge()
    assert group.told == told
    assert (comparison.compared_at is not None) == is_compared


def test_an_answer_after_the_verdict_is_ignored() -> None:
    group = Group(3)
    comparison = Comparison(group)  # type: ignore[arg-type]
    comparison._number = NUMBER
    comparison.receive(1, Compared(NUMBER, A))
    comparison._judge()
    comparison.receive(2, Compared(NUMBER, B))
    comparison.receive(3, Compared(NUMBER, B))
    comparison._judge()
    assert group.told == []
