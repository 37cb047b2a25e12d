"""An SQL server's sums follow the nodes' totals, and do not fall with them."""

from monitoring.server.pgwire.cumulative_views import ClusterTotals
from txstore.protocol.totals import DatabaseTotals, NodeTotals, StatementsReset, StatementTotals


def answer(node: int, since_us: int, calls: int, *resets: StatementsReset, start_us: int = 0) -> NodeTotals:
    statement = StatementTotals("", 1, "text", start_us or since_us, calls)
    return NodeTotals(node, since_us, [statement], [DatabaseTotals("", since_us, xact_commit=calls)], list(resets))


def test_no_counter_falls_when_a_node_is_silent_or_restarts() -> None:
    totals = ClusterTotals()
    sums = []
    for answers in (
        [answer(1, 10, 5), answer(2, 20, 7)],
        [answer(1, 10, 6)],
        [answer(1, 10, 6), answer(2, 20, 8)],
        [answer(1, 10, 6), answer(2, 30, 1)],
    ):
        totals.add(answers)
        sums.append((totals.statements["", 1, "text"].calls, totals.databases[""]["xact_commit"], totals.since_us))
    assert sums == [(12, 12, 20), (13, 13, 20), (14, 14, 20), (15, 15, 20)]


def test_a_reset_through_another_server_is_applied_once() -> None:
    totals = ClusterTotals()
    reset = StatementsReset(50)
    totals.add([answer(1, 10, 5), answer(2, 20, 7)])
    totals.add([answer(1, 10, 2, reset, start_us=60)])
    totals.add([answer(1, 10, 2, reset, start_us=60), answer(2, 20, 1, reset, start_us=70)])
    assert (totals.statements["", 1, "text"].calls, totals.reset_us) == (3, 50)
