"""The messages for one peer in one turn of the loop are sent in as few frames as possible."""

from __future__ import annotations

import pytest

from nodes import messages
from nodes.core.txn.messages import Outcome
from nodes.messages import payloads, peer_codec


def test_messages_over_the_frame_limit_are_split_into_several_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    items = [(number, Outcome(b"x" * 30, True, number, "c1")) for number in range(9)]
    assert len(payloads(items)) == 1
    monkeypatch.setattr(messages, "MAX_NODE_BYTES", 100)
    found = payloads(items)
    assert all(len(payload) <= 100 for payload in found)
    assert [item for payload in found for item in peer_codec.decode(payload)] == items
