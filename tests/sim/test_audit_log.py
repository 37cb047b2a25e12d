"""A grant and its entry in the audit log commit together, at whichever step the nodes lose their power."""

from __future__ import annotations

import json
from itertools import count

import pytest

from tests.sim.env.cluster import NODES
from tests.sim.lockstep import Client, lockstep, roles_sql
from tests.support.tiers import long
from txstore.protocol import audit
from txstore.protocol.requests import Reply


@pytest.mark.parametrize(("victims", "step"), [(NODES, 3), long(NODES, 1), long((1,), 1), long((2,), 1), long((3,), 1)])
def test_a_grant_is_logged_exactly_if_it_commits(victims: tuple[int, ...], step: int) -> None:
    """The first grant also creates the table of the log."""
    with lockstep(roles_sql()) as cluster:
        outcomes = set()
        for hops in count(0, step):
            table = f"t{hops}"
            client = Client(cluster, 1)
            client.rounds(f"CREATE TABLE {table} (id int PRIMARY KEY)")
            grant = client.request(f"GRANT SELECT ON {table} TO app", timeout_ms=5_000)
            response = cluster.crash_during(grant, hops, victims)
            reader = Client(cluster, 2)
            reader.rounds(audit.CREATE_TABLE)  # this waits for a commit that is in doubt
            ((is_granted,),) = reader.rows(f"SELECT has_table_privilege('app', '{table}', 'SELECT')", timeout_ms=30_000)
            entries = [
                json.loads(data) for (data,) in reader.rows(f"SELECT data FROM {audit.TABLE}", timeout_ms=30_000)
            ]
            logged = [entry["message"] for entry in entries if f" {table} " in entry["what"]]
            assert logged == ["grant SELECT to app"] * is_granted, hops
            outcomes.add(is_granted)
            if response is not None:
                assert isinstance(response, Reply)
                assert is_granted
                break
        assert outcomes == {False, True} or 1 not in victims
