"""No new format is sent before all nodes run this version (tests/releases/test_formats.py lists the new ones)."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.sim.network import SimNetwork
from tests.sim.simulation import Simulation
from txstore.errors import NotSupported
from txstore.protocol.requests import Reply

CHANGES = (
    "CREATE TABLE other (id INT PRIMARY KEY)",
    "ALTER TABLE accounts ADD COLUMN more INT",
    "ALTER TABLE accounts ALTER balance TYPE INT",
    "CREATE INDEX ON accounts (balance)",
    "TRUNCATE accounts",
    "DROP TABLE accounts",
    "CREATE SCHEMA other",
)


def test_a_schema_change_is_refused_before_any_shard_hears_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = Simulation(7, "calm")
    with closing(simulation.cluster):
        simulation.set_up()
        monkeypatch.setattr(SimNetwork, "is_upgraded", False)
        for sql in CHANGES:
            refused = simulation._until_told([("schema", [sql])], 1, "")
            assert isinstance(refused.told, NotSupported), sql
            assert ("finish the upgrade" in str(refused.told), refused.txns) == (True, []), sql
        for steps in ([("ensure", ["accounts"])], [("add", [0, 1])]):
            assert isinstance(simulation._until_told(steps, 1, "").told, Reply)
