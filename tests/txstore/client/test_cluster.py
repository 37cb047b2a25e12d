"""Tests the client against scripted nodes: its results, its choice of node, and its handling of lost answers."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.certificates import FOREIGN_SECRET, SECRET
from tests.txstore.client.environments import NoSleepEnvironment
from tests.txstore.client.fake_node import (
    FakeConnection,
    MakeClient,
    MakeNode,
    aborted_status,
    closes_after_id,
    closes_before_id,
    closes_within_id,
    failed,
    garbage_before_id,
    is_cut_off_before_id,
    resets_before_id,
    responds,
    send_attempt_id,
    silent,
    silent_after_id,
    stopped,
    txn_id,
)
from txstore.client import Cluster, exchange, pool, submission
from txstore.errors import (
    AuthenticationFailed,
    BadRequest,
    Conflict,
    ConflictInfo,
    ConstraintViolation,
    OutcomeUnknown,
    ResultsLost,
    StoreError,
    TooLarge,
    TransactionAborted,
    Unavailable,
)
from txstore.protocol.frames import MAX_CLIENT_BYTES
from txstore.protocol.messages import ExecuteRequest, ExecuteResponse, StatusResponse, TxnLookupRequest
from txstore.protocol.requests import Request, Statement, TxnState, TxnStatus

SELECT = Request([Statement("SELECT 1")], 5_000, True)


def no_quorum(lookup: TxnLookupRequest) -> StoreError:
    return Unavailable("no quorum")


def test_a_statement_gives_its_result(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    result = client(n1).execute("UPDATE a SET b = $1", [5], expect_rows=1)
    assert (result.rows, result.row_count) == ([[1, 5]], 1)
    (call,) = n1.calls
    assert call.request.statements == [Statement("UPDATE a SET b = $1", [5], 1)]
    assert (call.single_attempt, call.priority, call.request.read_only) == (True, "", None)


def test_several_statements_are_one_call(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    reply = client(n1).execute_many([("A", [1]), ("B", {"x": 2}), ("C", (), 7)], expect_rows=1)
    assert len(reply.results) == 3
    (call,) = n1.calls
    assert [each.expect_rows for each in call.request.statements] == [1, 1, 7]


def test_a_query_is_read_only_and_returns_rows(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    rows = client(n1).query("SELECT", [3])
    assert (list(rows), len(rows), rows[0], rows.columns) == ([[1, 3]], 1, [1, 3], ["node", "param"])
    assert n1.calls[0].request.read_only is True


def test_consecutive_calls_share_a_connection(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    cluster = client(n1)
    for _ in range(5):
        cluster.execute("SELECT 1")
    assert n1.connections == 1


def test_calls_are_spread_over_the_nodes(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    n2 = node(2)
    cluster = client(n1, n2)
    assert [cluster.execute("SELECT 1").rows[0][0] for _ in range(4)] == [1, 2, 1, 2]


def test_threads_get_their_own_answers(node: MakeNode, client: MakeClient) -> None:
    cluster = client(node(1), node(2))
    with ThreadPoolExecutor(8) as threads:
        answers = threads.map(lambda number: cluster.execute("SELECT $1", [number]).rows[0][1], range(160))
        assert list(answers) == list(range(160))


def test_a_dead_node_is_skipped(node: MakeNode, client: MakeClient, env: NoSleepEnvironment) -> None:
    n1 = node(1)
    n2 = node(2)
    n1.kill()
    assert client(n1, n2).execute("SELECT 1").rows[0][0] == 2
    assert env.sleeps == []


def test_the_client_reconnects_to_a_restarted_node(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    cluster = client(n1)
    cluster.execute("SELECT 1")
    n1.drop_connections()
    assert cluster.execute("SELECT 2").rows == [[1, None]]
    assert n1.lookups == []


@pytest.mark.alone
def test_no_call_is_sent_to_a_node_that_stopped_while_idle(
    node: MakeNode, client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "PROBE_AFTER_S", -1.0)
    n1 = node(1)
    n2 = node(2)
    cluster = client(n1, n2, connect_timeout=0.3)
    assert [cluster.execute("SELECT 1").rows[0][0] for _ in range(2)] == [1, 2]
    n1.running.clear()
    assert cluster.execute("SELECT 2").rows[0][0] == 2
    assert len(n1.calls) == 1


def test_a_call_lost_before_it_began_is_retried_on_another_node(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, closes_before_id)
    n2 = node(2)
    reply = client(n1, n2).submit(Request([Statement("UPDATE")], 5_000))
    assert reply.results[0].rows[0][0] == 2
    assert n2.lookups == []


@pytest.mark.parametrize("step", [is_cut_off_before_id, resets_before_id, closes_within_id, garbage_before_id])
def test_a_loss_before_the_attempt_id_proves_nothing_unless_the_stream_ended_cleanly(
    node: MakeNode, client: MakeClient, step: Any
) -> None:
    n1 = node(1, step)
    n2 = node(2)
    with pytest.raises(OutcomeUnknown) as caught:
        client(n1, n2).execute("UPDATE")
    assert caught.value.info.transaction == ""
    assert (n2.calls, n2.lookups) == ([], [])


def test_a_lost_commit_reply_is_resolved_by_its_status(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, closes_after_id)
    n2 = node(2)
    reply = client(n1, n2).submit(Request([Statement("UPDATE")], 5_000))
    assert (reply.id, reply.state, reply.commit_ts) == (txn_id(n1.calls[0].request_id), "committed", 99)
    assert (reply.results, reply.results_lost) == ([], True)
    assert [(each.id, each.fence) for each in n2.lookups] == [(reply.id, True)]
    assert n2.calls == []


def test_execute_raises_results_lost_after_a_lost_commit_reply(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, closes_after_id)
    n2 = node(2)
    with pytest.raises(ResultsLost) as caught:
        client(n1, n2).execute("UPDATE")
    assert caught.value.info.outcome == "happened"
    assert caught.value.info.transaction == txn_id(n1.calls[0].request_id)


def test_a_lost_attempt_that_was_aborted_is_retried(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, closes_after_id)
    n2 = node(2, txn_status=aborted_status)
    reply = client(n1, n2).submit(Request([Statement("UPDATE")], 5_000))
    assert (reply.attempts, reply.results_lost) == (2, False)
    assert n2.calls[0].priority == ""  # the time in an id may be older than the request


def test_a_fence_is_retried_until_the_commit_group_answers(node: MakeNode, client: MakeClient) -> None:
    answers = [Unavailable("no leader"), Unavailable("no leader"), TxnStatus(txn_id(1), "committed", "happened", 5)]
    n1 = node(1, closes_after_id)
    n2 = node(2, txn_status=lambda _: answers.pop(0))
    n1.txn_status = n2.txn_status
    assert client(n1, n2).submit(Request([Statement("UPDATE")], 5_000)).commit_ts == 5


@pytest.mark.parametrize("txn_status", [no_quorum, lambda lookup: TxnStatus(lookup.id, TxnState.EXPIRED, "unknown")])
def test_an_outcome_is_unknown_only_if_the_status_is_unknown(
    node: MakeNode, client: MakeClient, txn_status: Any
) -> None:
    n1 = node(1, closes_after_id, txn_status=txn_status)
    n2 = node(2, txn_status=txn_status)
    with pytest.raises(OutcomeUnknown) as caught:
        client(n1, n2).execute("UPDATE")
    assert caught.value.info.transaction == txn_id(n1.calls[0].request_id)
    assert n2.calls == []


def test_the_client_resolves_an_outcome_that_the_gateway_does_not_know(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, failed(OutcomeUnknown("stepped down", transaction=txn_id(1))))
    n2 = node(2)
    assert client(n1, n2).submit(Request([Statement("UPDATE")], 5_000)).results_lost


@pytest.mark.alone
def test_an_attempt_is_fenced_elsewhere_if_its_node_falls_silent_after_sending_its_id(
    node: MakeNode, client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submission, "RESERVE_S", 4.8)
    monkeypatch.setattr(submission, "RESERVE_SHARE", 1.0)
    n1 = node(1, silent_after_id)
    n2 = node(2, txn_status=aborted_status)
    with pytest.raises(Unavailable) as caught:
        client(n1, n2).execute("UPDATE")
    assert caught.value.info.outcome == "did_not_happen"
    assert [each.fence for each in n2.lookups] == [True]


@pytest.mark.alone
def test_a_node_that_says_nothing_at_all_leaves_the_outcome_unknown(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, silent)
    n2 = node(2)
    with pytest.raises(OutcomeUnknown) as caught:
        client(n1, n2, timeout=0.3).execute("UPDATE")
    assert caught.value.info.transaction == ""
    assert n2.calls == []


@pytest.mark.alone
def test_a_read_does_not_wait_for_a_silent_node(
    node: MakeNode, client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, "PROBE_INTERVAL_S", 0.05)
    n1 = node(1, stopped)
    n2 = node(2)
    assert client(n1, n2).submit(SELECT).results[0].rows[0][0] == 2


@pytest.mark.parametrize("step", [closes_before_id, resets_before_id, closes_after_id])
def test_a_lost_read_is_repeated_without_asking_for_its_status(node: MakeNode, client: MakeClient, step: Any) -> None:
    n1 = node(1, step)
    n2 = node(2)
    assert client(n1, n2).submit(SELECT).results[0].rows[0][0] == 2
    assert n2.lookups == []


def test_a_request_of_plain_selects_is_read_only_by_default(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, resets_before_id)
    n2 = node(2)
    cluster = client(n1, n2)
    assert cluster.execute("Select 1").rows[0][0] == 2
    cluster.submit(Request([Statement("SELECT 1"), Statement("DELETE")], 5_000))
    cluster.submit(Request([Statement("SELECT 1")], 5_000, False))
    cluster.execute("SELECT id FROM jobs For\nUpdate SKIP LOCKED")
    assert [call.request.read_only for call in n2.calls] == [True, None, False, None]


def test_a_conflict_is_retried_with_the_priority_it_names(
    node: MakeNode, client: MakeClient, env: NoSleepEnvironment
) -> None:
    n1 = node(1, failed(Conflict("wounded", detail={"age": "00ff"})), failed(Conflict("wounded")), responds)
    reply = client(n1).execute_many([("UPDATE", [])])
    assert [call.priority for call in n1.calls] == ["", "00ff", "00ff"]
    assert reply.attempts == 3
    assert len(env.sleeps) == 2
    assert env.sleeps[1] == 2 * env.sleeps[0]


@pytest.mark.usefixtures("no_latency")
def test_each_attempt_is_given_less_time(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, *[failed(Unavailable("later"))] * 6, responds)
    client(n1).execute("UPDATE")
    times = [call.request.timeout_ms for call in n1.calls]
    assert times == sorted(times, reverse=True)
    assert 2_000 < times[0] <= 4_000
    assert times[-1] < times[0]


LOCK_TIMEOUT = Conflict("its time was up", conflict=ConflictInfo(cause="timed_out", waited_ms=5_000))


@pytest.mark.parametrize(
    "error", [ConstraintViolation("twice"), TransactionAborted("fenced"), BadRequest("no"), LOCK_TIMEOUT]
)
def test_an_error_that_a_retry_cannot_fix_is_raised_at_once(
    node: MakeNode, client: MakeClient, error: StoreError
) -> None:
    n1 = node(1, failed(error))
    with pytest.raises(type(error)) as caught:
        client(n1).execute("UPDATE")
    assert caught.value.info == error.info
    assert len(n1.calls) == 1


@pytest.mark.usefixtures("no_latency")
def test_the_last_error_is_raised_when_the_time_is_up(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, failed(Conflict("wounded", statement=3)))
    with pytest.raises(Conflict) as caught:
        client(n1).execute("UPDATE")
    assert caught.value.info.statement == 3
    assert len(n1.calls) > 1


def test_a_call_fails_as_unavailable_when_all_nodes_are_dead(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    n2 = node(2)
    cluster = client(n1, n2)
    n1.kill()
    n2.kill()
    with pytest.raises(Unavailable) as caught:
        cluster.execute("UPDATE")
    assert caught.value.info.outcome == "did_not_happen"
    with pytest.raises(Unavailable):
        cluster.status()


def test_a_wrong_secret_fails_at_once(node: MakeNode, client: MakeClient, env: NoSleepEnvironment) -> None:
    with pytest.raises(AuthenticationFailed):
        client(node(1), secret=FOREIGN_SECRET).execute("SELECT 1")
    assert env.sleeps == []


def test_answers_to_other_requests_are_ignored(node: MakeNode, client: MakeClient) -> None:
    def stray(peer: FakeConnection, call: ExecuteRequest) -> None:
        peer.send(StatusResponse(call.request_id - 1, {}))
        responds(peer, call)

    assert client(node(1, stray)).execute("SELECT 1").rows == [[1, None]]


def test_an_answer_of_the_wrong_type_counts_as_lost(node: MakeNode, client: MakeClient) -> None:
    def wrong_type(peer: FakeConnection, call: ExecuteRequest) -> None:
        send_attempt_id(peer, call)
        peer.send(StatusResponse(call.request_id, {}))

    def garbage(peer: FakeConnection, call: ExecuteRequest) -> None:
        send_attempt_id(peer, call)
        peer.send_bytes(b"\xc1")

    for step in (wrong_type, garbage):
        assert client(node(1, step), node(2)).submit(Request([Statement("UPDATE")], 5_000)).results_lost


@pytest.mark.parametrize("param", [object(), 2**70, "\ud800"])
def test_a_value_that_cannot_be_sent_is_refused(node: MakeNode, client: MakeClient, param: Any) -> None:
    n1 = node(1)
    cluster = client(n1)
    with pytest.raises(BadRequest):
        cluster.execute("SELECT $1", [param])
    assert n1.calls == []
    cluster.execute("SELECT 1")
    assert n1.connections == 1


@pytest.mark.parametrize("params", ["x", b"x"])
def test_a_string_in_place_of_the_parameter_list_is_refused(node: MakeNode, client: MakeClient, params: Any) -> None:
    n1 = node(1)
    with pytest.raises(BadRequest, match="put it in a list"):
        client(n1).execute("SELECT $1", params)
    assert n1.connections == 0


def test_a_request_over_the_limit_is_not_sent(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    with pytest.raises(TooLarge):
        client(n1).execute("SELECT $1", ["x" * MAX_CLIENT_BYTES])
    with pytest.raises(TooLarge, match="values"):
        client(n1).execute("SELECT $1", [[0] * (5 << 20)])
    assert n1.calls == []


def test_a_closed_client_opens_nothing(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    with client(n1) as cluster:
        cluster.execute("SELECT 1")
    with pytest.raises(Unavailable):
        cluster.execute("SELECT 1")


@pytest.mark.parametrize("addresses", ["", "n1", "n1:", ":7101", "n1:0", "n1:70000", "n1:7101,", "n1:x"])
def test_malformed_addresses_are_refused(addresses: str) -> None:
    with pytest.raises(ValueError, match="host:port"):
        Cluster.connect(addresses, secret=SECRET)


def test_a_response_is_accepted_without_a_preceding_attempt_id(node: MakeNode, client: MakeClient) -> None:
    def without_id(peer: FakeConnection, call: ExecuteRequest) -> None:
        from txstore.protocol.requests import Reply, Result

        peer.send(ExecuteResponse(call.request_id, Reply(txn_id(1), "committed", 1, 1, [], [Result()])))

    assert client(node(1, without_id)).execute("SELECT 1").row_count == 0
