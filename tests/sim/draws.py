"""Draws the configuration of a simulated cluster from the seed."""

from __future__ import annotations

import random

from nodes.constants import Constants
from nodes.core.replicated_log import Timing


def draw_constants(rng: random.Random, profile: str) -> Constants:
    """Usually draws limits so small that logs and journals are compacted within a run.

    In the profile "late", outcomes expire too. In "disk", new segments begin often.
    """
    forgets, is_disk = profile == "late", profile == "disk"
    if rng.random() < 0.2 and not forgets and not is_disk:
        return Constants()
    return Constants(
        compact_entries=rng.choice((10, 40)),
        kept_entries=rng.choice((1, 5, 20)),
        journal_segments=rng.choice((1, 3)),
        segment_bytes=2_000 if is_disk else rng.choice((2_000, 20_000)),
        light_bytes=rng.choice((1, 1_000, 10_000)),
        watermark_every_ms=300 if forgets else rng.choice((300, 3_000)),
        rebalance_after_ms=rng.choice((200, 1_000, 5_000)),
        txn_age_max_ms=12_000,
        outcomes_kept_ms=rng.choice((12_000, 12_000, 12_000, 30_000) if forgets else (12_000, 30_000)),
        history_kept_ms=rng.choice((1_000, 10_000)),
    )


def draw_timing(rng: random.Random, often_small: bool) -> Timing:
    """Sometimes draws messages so small that a new leader needs several pages to learn the accepted entries."""
    if rng.random() > (0.8 if often_small else 0.3):
        return Timing()
    return Timing(max_batch_bytes=rng.choice((300, 2_000)), max_inflight_bytes=rng.choice((1_000, 20_000)))
