"""Tests that the code in an index whose keys the store does not keep runs only with the rights of a user."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from nodes.postgres.client.sandbox import Sandbox
from nodes.postgres.worker import process
from tests.sim.lockstep import USER, Client, lockstep, roles_sql
from tests.support.tiers import long

pytestmark = pytest.mark.slow

SCHEMA = (
    """CREATE FUNCTION spy(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
        AS $$BEGIN RAISE WARNING 'runs as %', current_user; RETURN 100; END$$""",
    "CREATE DOMAIN folded AS int CHECK (VALUE < spy(1))",
    "CREATE TABLE t (id int PRIMARY KEY, n int, span int4range)",
    "INSERT INTO t VALUES (1, 1)",
)
WRITES = ("INSERT INTO t VALUES (2, 5)", "UPDATE t SET n = n + length(md5(''))", "DELETE FROM t WHERE id = 2")


@pytest.mark.parametrize(
    "index",
    [
        "CREATE INDEX ON t USING brin ((n::folded))",
        long("CREATE INDEX ON t USING gist (span) WHERE n::folded > 0"),
        long("ALTER TABLE t ADD EXCLUDE USING gist (int4range(n::folded, n + 1) WITH &&)"),
    ],
)
def test_the_check_of_a_domain_runs_only_as_the_user(index: str) -> None:
    with (
        lockstep(roles_sql(), "GRANT ALL ON SCHEMA public TO app") as cluster,
        patch.object(Sandbox, "on_message", autospec=True, side_effect=Sandbox.on_message) as on_message,
    ):
        app = Client(cluster, 1, USER)
        for sql in (*SCHEMA, index):
            app.rounds(sql)
        for sql in WRITES:
            process.disconnect()  # a session plans the CHECK only once
            app.rounds(sql)
    messages = {call.args[1]["message"] for call in on_message.call_args_list}
    assert {message for message in messages if message.startswith("runs as")} == {"runs as app"}
