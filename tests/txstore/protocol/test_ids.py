"""Tests the fields of a transaction id and the strict parsing of its text."""

from __future__ import annotations

import pytest

from txstore.protocol import ids

TXN = ids.new_txn_id(1 << 60, 1, 2, 3, "c1", b"cluster 1")
TEXT = ids.to_text(TXN)


def test_an_id_is_read_back_from_its_text() -> None:
    assert ids.from_text(TEXT) == TXN


# Upper-casing turns some letters into one or two ASCII letters.
@pytest.mark.parametrize(
    "text",
    ["", TEXT[:-1], TEXT + "a", TEXT.upper(), "t" + "ß" * 40, TEXT[:-1] + "\u017f", TEXT[:-1] + "=", TEXT + "\n"],
)
def test_any_other_text_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="lower-case base32"):
        ids.from_text(text)


def test_an_id_contains_its_node_its_owner_and_its_commit_group() -> None:
    txn = ids.new_txn_id(1 << 60, ids.MAX_NODE, (1 << 24) - 1, (1 << 40) - 1, "s999", b"cluster 1", ids.MAX_USER)
    assert len(txn) == ids.ID_BYTES
    assert (ids.node_of(txn), ids.owner_of(txn), ids.commit_group_of(txn)) == (ids.MAX_NODE, ids.MAX_USER, "s999")
    assert (ids.time_of(txn), ids.owner_of(TXN)) == (1 << 60, 0)


def test_the_owner_does_not_affect_the_order_of_priorities_on_one_gateway() -> None:
    of_a_late_user, of_an_early_user = (
        ids.new_txn_id(7, 1, 1, counter, "c1", b"abc", owner) for counter, owner in ((1, 9), (2, 3))
    )
    assert ids.priority_of(of_a_late_user) < ids.priority_of(of_an_early_user)
