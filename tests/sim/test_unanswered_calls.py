"""Tests calls whose answer does not arrive, because a message is lost or the client has gone."""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec import msgpack

from nodes.messages import MoveLeaderRequest, SpoolRequest
from nodes.sql.gather.pages import SpoolCursor
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, lockstep
from txstore.errors import OutcomeUnknown
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import SPOOLED, PageRequest, Statement

SETUP = ("CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t VALUES (1, 0)")
ADD = "UPDATE t SET n = n + 1 WHERE id = 1 RETURNING n"
LOCK = "SELECT n FROM t WHERE id = 1 FOR UPDATE NOWAIT"


def begin(client: Client) -> str:
    client.rounds_of(partial(client.driver.gateway.interactive.begin, 0, b""))
    return str(client.response.id)


def test_a_repeated_call_gets_the_answer_of_the_first_and_does_not_run_again() -> None:
    with lockstep(*SETUP, shards=1) as cluster:
        client = Client(cluster, 1)
        id = begin(client)
        handle = client.driver.gateway.interactive.handle
        add = partial(handle, TxnRequest(0, id, TxnOp.RUN, 1, [Statement(ADD)]))
        answers: list[Any] = []
        add(answers.append)
        add(answers.append)  # the first still runs
        client.rounds_of(add)
        add(answers.append)  # the first has ended
        assert answers == [answers[0]] * 3
        client.rounds_of(partial(handle, TxnRequest(0, id, TxnOp.COMMIT, 2, [])))
        assert client.rows(LOCK) == [[1]]


def test_a_client_that_leaves_during_a_call_rolls_back_unless_it_was_committing() -> None:
    with lockstep(*SETUP, shards=1) as cluster:
        client = Client(cluster, 1)
        interactive = client.driver.gateway.interactive
        for op, statements, value in ((TxnOp.RUN, [Statement(ADD)], 0), (TxnOp.COMMIT, [], 1)):
            id = begin(client)
            client.rounds_of(partial(interactive.handle, TxnRequest(0, id, TxnOp.RUN, 0, [Statement(ADD)])))
            last = TxnRequest(0, id, op, 0, statements)
            interactive.handle(last, lambda _: None)
            interactive.abandon(last)
            client.driver.wake()
            cluster.run(100 * MS)
            assert client.rows(LOCK) == [[value]]


def test_a_move_of_a_leader_without_an_answer_has_an_unknown_outcome() -> None:
    with lockstep(shards=1) as cluster:
        cluster.dropped = (MoveLeaderRequest,)
        answers: list[Any] = []
        cluster.drivers()[0].gateway.rpc.transfer_leader("s1", 3, 500, answers.append)
        cluster.run(SECOND)
        (error,) = answers
        assert isinstance(error, OutcomeUnknown)
        assert "n3 was not seen to lead s1" in str(error)


def test_the_request_for_a_spooled_page_is_repeated_until_its_deadline() -> None:
    with lockstep(shards=1) as cluster:
        driver = cluster.drivers()[0]
        page = PageRequest(rows=1, after=SPOOLED + msgpack.encode(SpoolCursor(2, "unknown", 1)))
        errors: list[Any] = []
        for is_lost_for_good, reason in ((True, "n2 has it, and does not answer"), (False, "it was idle")):
            cluster.dropped = (SpoolRequest,)
            driver.gateway.rpc.fetch_spooled(2, page, 0, driver.now + 80, lambda _, error: errors.append(error))
            cluster.run(100 * MS)
            if not is_lost_for_good:
                cluster.dropped = ()
            cluster.run_until(lambda: errors)
            assert reason in str(errors.pop())
