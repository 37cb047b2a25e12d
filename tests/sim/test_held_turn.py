"""A turn holds its output for one more pass of the event loop, so that the output of that pass shares its sync."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from nodes.core.bootstrap import BootCount
from nodes.messages import NODE_CODE, encode_record
from nodes.replicas.driver import MAX_HOLD_MS
from tests.sim.lockstep import lockstep


@pytest.mark.parametrize(("late_ms", "batch_sizes"), [(MAX_HOLD_MS, [2, 1]), (MAX_HOLD_MS + 1, [1, 2])])
def test_a_turn_waits_for_one_pass_of_the_loop_unless_it_is_late(late_ms: int, batch_sizes: list[int]) -> None:
    """Each of three passes journals a record. If the first turn is late, only the second one waits."""
    with lockstep() as cluster:
        driver = cluster.drivers()[0]
        env = driver.env
        record = encode_record((NODE_CODE, BootCount(cluster.nodes[1].boot)))

        def persist_in_each_pass(passes: int) -> None:
            driver.persist(record)
            if passes > 1:
                env.call_soon(lambda: persist_in_each_pass(passes - 1))

        with patch.object(driver.journal, "append", wraps=driver.journal.append) as append:
            persist_in_each_pass(3)
            with patch.object(env, "monotonic_ms", return_value=env.monotonic_ms() + late_ms):
                cluster.run(0)
        assert [len(call.args[0]) for call in append.call_args_list] == batch_sizes
