"""Compares the filter of ids (nodes/core/txn/id_filter.py) with a plain set."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from nodes.core.txn import id_filter
from nodes.core.txn.id_filter import IdFilter

ids = st.integers(0, 40).map(lambda number: number.to_bytes(4, "big"))


@given(st.lists(ids), st.lists(ids, max_size=60), st.integers(1, 6))
def test_a_stored_id_always_passes_the_filter(stored: list[bytes], added: list[bytes], max_recent: int) -> None:
    seen_ids = IdFilter(max(stored, default=b""))
    default = id_filter.MAX_RECENT
    id_filter.MAX_RECENT = max_recent
    try:
        for each in added:
            seen_ids.add(each)
    finally:
        id_filter.MAX_RECENT = default
    assert all(each in seen_ids for each in [*stored, *added])


def test_a_new_id_is_filtered_out_even_between_recent_ones() -> None:
    seen_ids = IdFilter(b"\x05")
    seen_ids.add(b"\x09")
    assert b"\x04" in seen_ids, "an id below the upper bound may be in the store"
    assert b"\x07" not in seen_ids
    assert b"\x0a" not in seen_ids


def test_the_filter_keeps_a_bounded_number_of_ids() -> None:
    seen_ids = IdFilter(b"")
    for number in range(10 * id_filter.MAX_RECENT):
        seen_ids.add(number.to_bytes(4, "big"))
        assert len(seen_ids._recent) <= id_filter.MAX_RECENT
    assert (10 * id_filter.MAX_RECENT + 1).to_bytes(4, "big") not in seen_ids
