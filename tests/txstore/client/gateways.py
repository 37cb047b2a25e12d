"""Finds out which gateways a client uses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.txstore.client.fake_node import FakeNode

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Any]


def served_by(cluster: Any, count: int) -> list[int]:
    """Makes `count` calls and returns the nodes that answered."""
    return [cluster.execute("UPDATE").rows[0][0] for _ in range(count)]
