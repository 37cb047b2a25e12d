"""Makes interactive transactions spill their rows (spilling.py), in a third of the seeds from 1,002 on.

Lower seeds keep the real limits, because the searches for other mutants depend on their histories.
"""

from __future__ import annotations

import random
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from unittest.mock import patch

from nodes.core.txn.participant import spilling

SEEDS = range(1_002, 1 << 62, 3)


def limits(seed: int) -> AbstractContextManager[Any]:
    """Sets the limits for this seed's run."""
    if seed not in SEEDS:
        return nullcontext()
    buffered, spilled = random.Random(f"{seed} spills").choice(((0, 0), (0, 0), (0, 1), (1, 0), (2, 2)))
    return patch.multiple(spilling, MAX_BUFFERED_ROWS=buffered, SPILL_ROWS=spilled)
