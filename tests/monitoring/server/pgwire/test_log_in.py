"""A log-in waits for the privileges that busy nodes have not told in time."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from monitoring.server.pgwire import server, users
from monitoring.server.pgwire.users import Login
from nodes.pgwire.errors import FatalError
from tests.sim.sql_sessions import ACCOUNT
from txstore.errors import Unavailable

GRANTED = Login(ACCOUNT, None, "v1")
REFUSED = Login(replace(ACCOUNT, may_read=False), None, "v1")
UNCONFIRMED = Login(replace(ACCOUNT, may_read=False, is_unconfirmed=True), None, "v1")


def log_in(monkeypatch: pytest.MonkeyPatch, *later_lookups: Login | None) -> Login:
    monkeypatch.setattr(server, "LOOK_AGAIN_S", 0)
    monkeypatch.setattr(users, "find_login", AsyncMock(side_effect=later_lookups))
    return asyncio.run(server.PgwireServer._with_privileges(Mock(_links=AsyncMock()), Mock(), UNCONFIRMED))


def test_the_nodes_are_asked_until_one_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    assert log_in(monkeypatch, UNCONFIRMED, UNCONFIRMED, GRANTED) == GRANTED


@pytest.mark.parametrize(
    ("present", "sqlstate"), [(REFUSED, "28000"), (None, "28P01"), (GRANTED._replace(session_version="v2"), "28P01")]
)
def test_the_wait_lets_nobody_in_who_has_lost_access(
    monkeypatch: pytest.MonkeyPatch, present: Login | None, sqlstate: str
) -> None:
    with pytest.raises(FatalError) as refusal:
        log_in(monkeypatch, UNCONFIRMED, present)
    assert refusal.value.fields["C"] == sqlstate


def test_the_wait_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "OPEN_TIMEOUT_S", -1)
    with pytest.raises(Unavailable, match="cannot be looked up"):
        log_in(monkeypatch)
