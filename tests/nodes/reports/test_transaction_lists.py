"""Transaction pages merged from several nodes have one order, no gaps and no repeats, and name the silent nodes."""

from __future__ import annotations

from typing import Any

import pytest

from nodes.messages import NodeTraceResponse, NodeTransactionsResponse
from nodes.reports import transactions
from tests.support.samples import transaction
from txstore.errors import BadRequest
from txstore.protocol.requests import TraceStep, TxnFilter, TxnState, TxnStatus, TxnSummary


def response(*found: TxnSummary, since_us: int = 1) -> NodeTransactionsResponse:
    return NodeTransactionsResponse(0, list(found), since_us)


def all_pages(answers: dict[int, list[TxnSummary]], which: str, limit: int) -> list[list[str]]:
    """Returns the ids on all pages. Like a real node, each node answers with `limit` + 1 rows after the cursor."""
    found = []
    after = ""
    while True:
        responses = {
            node: response(*transactions._page(one, which, limit + 1, transactions.rank_of_cursor(after)))
            for node, one in answers.items()
        }
        page = transactions.merged(responses, sorted(answers), which, limit, after)
        found.append([one.id for one in page.transactions])
        after = page.next
        if not after:
            return found


@pytest.mark.parametrize("limit", [1, 2, 3, 7, 100])
@pytest.mark.parametrize("which", [TxnFilter.NEWEST, TxnFilter.SLOW, TxnFilter.ABORTED, TxnFilter.IN_DOUBT])
def test_pages_hold_everything_once_and_in_one_order(which: str, limit: int) -> None:
    nodes = {
        node: [transaction(n, begun_us=1 + n // 2, took_us=1 + n % 3, node=node, time=n // 2) for n in range(4)]
        for node in (1, 2, 3)
    }
    every = sorted((one for found in nodes.values() for one in found), key=lambda one: transactions.rank(one, which))
    pages = all_pages(nodes, which, limit)
    assert [id for page in pages for id in page] == [one.id for one in reversed(every)]
    assert all(len(page) == limit for page in pages[:-1])
    assert len(pages[-1]) <= limit


def test_lists_start_with_the_newest_the_slowest_or_the_longest_in_doubt() -> None:
    early_slow = transaction(1, begun_us=10, took_us=900, time=1)
    late_fast = transaction(2, begun_us=20, time=2)
    for which, first in ((TxnFilter.NEWEST, late_fast), (TxnFilter.SLOW, early_slow), (TxnFilter.IN_DOUBT, early_slow)):
        page = transactions.merged({1: response(late_fast, early_slow)}, [1], which, 1, "")
        assert page.transactions == [first]


def test_a_transaction_in_doubt_on_several_shards_is_one_row() -> None:
    def waiting(shard: str, age_ms: int) -> TxnSummary:
        one = transaction(1, begun_us=1_000_000 - age_ms)
        one.state = TxnState.UNDECIDED
        one.in_doubt = {shard: age_ms}
        return one

    page = transactions.merged(
        {1: response(waiting("s1", 30)), 2: response(waiting("s4", 50))}, [1, 2], TxnFilter.IN_DOUBT, 10, ""
    )
    (one,) = page.transactions
    assert (one.in_doubt, one.begun_us) == ({"s1": 30, "s4": 50}, 1_000_000 - 50)


def test_a_page_names_the_silent_nodes_and_how_far_back_the_others_remember() -> None:
    page = transactions.merged(
        {1: response(since_us=40), 3: response(since_us=70)}, [1, 2, 3], TxnFilter.NEWEST, 10, ""
    )
    assert (page.unreachable, page.since_us, page.next) == ([2], {1: 40, 3: 70}, "")


@pytest.mark.parametrize(
    ("which", "limit", "after"),
    [
        ("fastest", 10, ""),
        (TxnFilter.NEWEST, 0, ""),
        (TxnFilter.NEWEST, 201, ""),
        (TxnFilter.NEWEST, 10, "x"),
        (TxnFilter.NEWEST, 10, "1.t1"),
        (TxnFilter.SLOW, 1, "."),
    ],
)
def test_an_invalid_filter_limit_or_cursor_is_refused(which: str, limit: int, after: str) -> None:
    with pytest.raises(BadRequest):
        transactions.check(which, limit, after)


def test_a_valid_cursor_is_accepted() -> None:
    transactions.check(TxnFilter.NEWEST, 200, f"17.{transaction(1).id}")
    transactions.check(TxnFilter.IN_DOUBT, 1, f"-17.{transaction(1).id}")


def test_steps_of_all_nodes_are_sorted_by_time() -> None:
    one = transaction(1)
    responses: dict[int, Any] = {
        2: NodeTraceResponse(0, None, [TraceStep(30, 2, "s1", "prepared"), TraceStep(10, 2, "s1", "arrived")], 5),
        1: NodeTraceResponse(0, one, [TraceStep(9, 1, "", "begun"), TraceStep(40, 1, "", "answered")], 7),
    }
    status = TxnStatus(one.id, TxnState.COMMITTED, "happened", 99)
    trace = transactions.merged_trace(one.id, status, responses, [1, 2, 3])
    assert [step.at_us for step in trace.steps] == [9, 10, 30, 40]
    assert (trace.transaction, trace.status, trace.unreachable, trace.since_us) == (one, status, [3], {1: 7, 2: 5})


def test_a_step_that_two_nodes_report_appears_once() -> None:
    step = TraceStep(10, 2, "s1", "arrived", {"gateway": 1})
    again = TraceStep(10, 2, "s1", "arrived", {"gateway": 1})
    sent = [TraceStep(8, 1, "", "sent", {"to_node": 2, "group": group}) for group in ("s1", "s2")]
    responses: dict[int, Any] = {
        1: NodeTraceResponse(0, None, [*sent, again], 5),
        2: NodeTraceResponse(0, None, [step], 5),
    }
    assert transactions.merged_steps(responses) == [*sent, step]


def test_an_annotation_that_was_sent_to_two_nodes_appears_once() -> None:
    annotation = TraceStep(10, 0, "billing", "prepared")
    responses: dict[int, Any] = {node: NodeTraceResponse(0, None, [annotation], 5) for node in (1, 2)}
    assert transactions.merged_steps(responses) == [annotation]


def test_an_id_that_no_node_knows_has_an_empty_trace() -> None:
    one = transaction(1)
    trace = transactions.merged_trace(one.id, None, {1: NodeTraceResponse(0, None, [], 7)}, [1])
    assert (trace.transaction, trace.steps, trace.since_us, trace.unreachable) == (None, [], {1: 7}, [])
