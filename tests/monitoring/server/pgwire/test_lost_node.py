"""If a session's node fails, its client learns all that the cluster can tell about its transaction."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from monitoring.server.pgwire.relay import Relay
from tests.sim.sql_sessions import ACCOUNT
from txstore.errors import TxnOutcome, Unavailable
from txstore.protocol.relay import Open, Output, Phase

COMMITTED = Mock(outcome=TxnOutcome.HAPPENED)
ABORTED = Mock(outcome=TxnOutcome.DID_NOT_HAPPEN)
NO_ANSWER = Unavailable("no majority")


@pytest.mark.parametrize(
    ("announced", "query", "status", "sqlstate"),
    [
        ("", b"", None, "57P01"),
        ("", b"INSERT", None, "57P01"),
        ("t1", b"", ABORTED, "57P01"),
        ("t1", b"", NO_ANSWER, "57P01"),
        ("t1", b"COMMIT", ABORTED, "57P01"),
        ("t1", b"COMMIT", COMMITTED, "08006"),
        ("t1", b"COMMIT", NO_ANSWER, "08007"),
        (None, b"CREATE ROLE", None, "08007"),
    ],
)
def test_the_announced_transaction_is_fenced_before_the_client_is_told(
    announced: str | None, query: bytes, status: object, sqlstate: str
) -> None:
    fence = AsyncMock(side_effect=[status])
    transport = Mock(**{"is_closing.return_value": False, "get_extra_info.return_value": None})

    async def lose_node() -> None:
        is_closed = asyncio.Event()
        transport.abort = is_closed.set
        session = Relay(Mock(relays={}), Mock(), Open(1, ACCOUNT, "txstore", {}, bytes(8)), "")
        session.connection_made(transport)
        session.on_output(Output(1, b"", 0, Phase.IDLE, announced))
        session.data_received(query)
        session.on_link_lost("its node n1 has gone", Mock(**{"on_behalf_of.return_value.fence": fence}))
        await is_closed.wait()

    asyncio.run(lose_node())
    assert [call.args[0] for call in fence.await_args_list] == ([announced] if announced else [])
    error = transport.write.call_args.args[0]
    assert f"\0C{sqlstate}\0".encode() in error
    assert (b"Do not run the transaction again" in error) == (sqlstate == "08006")
