"""Tests how the transaction pages present the nodes' records."""

from __future__ import annotations

from typing import Any

import pytest

from monitoring.pages.transactions import FILTER_LABELS, detail_context, list_context, short_id
from tests.support.fake_admin import BEGUN_US, OTHER, STEPS, TXN, transaction
from txstore.protocol.requests import FILTERS, StatementText, Trace, TraceStep, TxnStatus, TxnSummaryPage


def row(**changes: Any) -> dict[str, Any]:
    (found,) = list_context(TxnSummaryPage([transaction(**changes)], "", {1: 5}), "newest", BEGUN_US + 3_000_000)[
        "rows"
    ]
    return found  # type: ignore[no-any-return]


def test_a_row_shows_state_times_nodes_and_the_first_statement() -> None:
    context = row()
    assert (context["state"], context["kind"], context["duration"], context["age"]) == (
        "committed",
        "good",
        "4.2 ms",
        "3 s",
    )
    assert (context["gateway"], context["shards"]) == ("n2", "s1, s4")
    assert (context["sql"], context["more"], context["cause"]) == ("UPDATE t SET x = $1", "and 1 more", "")


def test_a_long_statement_is_truncated() -> None:
    context = row(statements=[StatementText("x" * 500)])
    assert len(context["sql"]) < 100
    assert context["sql"].endswith("…")


def test_an_aborted_row_shows_its_cause_and_whether_it_was_retried() -> None:
    context = row(state="aborted", cause="was wounded", retried_as=OTHER)
    assert (context["kind"], context["cause"], context["is_retried"]) == ("bad", "was wounded", True)


def test_an_active_row_has_no_duration_and_an_in_doubt_row_names_its_shards() -> None:
    assert row(state="active", ended_us=0)["duration"] == ""
    context = row(state="undecided", ended_us=0, shards=[], statements=[], in_doubt={"s4": 700, "s1": 50})
    assert (context["state"], context["waiting"]) == ("in doubt", "prepared: s1 for 0.1 s, s4 for 0.7 s")
    assert context["shards"] == "s1, s4"


@pytest.mark.parametrize("which", FILTERS)
def test_an_empty_list_has_an_explanation(which: str) -> None:
    context = list_context(TxnSummaryPage([], "", {}), which, BEGUN_US)
    assert (context["rows"], context["next"], context["nothing"]) == ([], "", FILTER_LABELS[which][1])
    assert [tab["filter"] for tab in context["tabs"] if tab["is_current"]] == [which]


def test_a_page_links_to_the_next_and_names_silent_nodes() -> None:
    context = list_context(TxnSummaryPage([], f"17.{TXN}", {1: BEGUN_US}, [3]), "slow", BEGUN_US)
    assert (context["next"], context["silent"]) == (f"filter=slow&after=17.{TXN}", ["n3"])
    assert context["since"] == "2023-11-14 22:13:20.000"


def context_of(**changes: Any) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "id": TXN,
        "status": TxnStatus(TXN, "committed", "happened", 7),
        "transaction": transaction(),
        "steps": STEPS,
        "since_us": {1: BEGUN_US},
        **changes,
    }
    return detail_context(Trace(**fields))


def test_external_databases_are_listed_apart_from_shards_with_their_times() -> None:
    annotated = [
        TraceStep(BEGUN_US + 1_000, 0, "sales", "prepared"),
        TraceStep(BEGUN_US + 2_000, 0, "billing", "prepared"),
        TraceStep(BEGUN_US + 3_000, 0, "sales", "committed"),
    ]
    context = context_of(steps=[*annotated, *STEPS])
    assert context["databases"] == [
        {"name": "billing", "prepared": "2023-11-14 22:13:20.002", "committed": "not known yet"},
        {"name": "sales", "prepared": "2023-11-14 22:13:20.001", "committed": "2023-11-14 22:13:20.003"},
    ]
    assert (context["shards"], context["decision"]) == (context_of()["shards"], context_of()["decision"])
    assert [(lane["name"], lane["node"]) for lane in context["timeline"]["lanes"]][-2:] == [
        ("sales", ""),
        ("billing", ""),
    ]
    assert context_of()["databases"] == []


def test_a_database_that_prepared_for_an_aborted_transaction_never_commits() -> None:
    annotated = TraceStep(BEGUN_US, 0, "sales", "prepared")
    (database,) = context_of(steps=[annotated], status=TxnStatus(TXN, "aborted", "did_not_happen"))["databases"]
    assert database["committed"] == "never: the transaction was aborted"


def test_the_decision_is_shown_with_ballot_and_slot() -> None:
    context = context_of()
    assert (context["state"], context["kind"]) == ("committed", "good")
    assert context["decision"] == "commit, by c1 in ballot 3.n1, slot 12"
    assert ("Commit timestamp", "7") in context["facts"]


def test_a_single_shard_transaction_is_decided_by_the_entry_of_its_shard() -> None:
    committed = TraceStep(BEGUN_US, 3, "s1", "committed", {"term": 4, "slot": 99, "commit_ts": 7})
    aborted = TraceStep(BEGUN_US, 3, "s1", "aborted", {"term": 4, "slot": 99, "reason": "fenced"})
    assert context_of(steps=[committed])["decision"] == "commit, by s1 in term 4, slot 99"
    fenced = TxnStatus(TXN, "aborted", "did_not_happen", 0, "fenced")
    assert context_of(status=fenced, steps=[aborted])["decision"] == "abort, by s1 in term 4, slot 99"
    # An anchor applies a fence even if the commit group has committed.
    assert context_of(steps=[aborted])["decision"].startswith("commit")


def test_each_shard_shows_its_vote_and_its_end() -> None:
    (shard,) = context_of()["shards"]
    assert shard == {
        "name": "s1",
        "node": "n3",
        "vote": "yes (term 4, slot 99)",
        "end": "committed (term 4, slot 100)",
    }
    refused = TraceStep(BEGUN_US, 3, "s4", "turned down", {"cause": "wounded by an older transaction", "winner": OTHER})
    (shard,) = context_of(steps=[refused])["shards"]
    assert (shard["vote"], shard["end"]) == ("no: wounded by an older transaction", "")


def test_a_no_vote_shows_its_first_reason() -> None:
    causes = ("wounded by an older transaction", "aborted")
    refused = [TraceStep(BEGUN_US, node, "s4", "turned down", {"cause": cause}) for node, cause in enumerate(causes, 1)]
    (shard,) = context_of(steps=refused)["shards"]
    assert shard["vote"] == "no: wounded by an older transaction"


def test_an_abort_that_never_reached_its_commit_group_is_shown_as_needing_no_record() -> None:
    aborted = TxnStatus(TXN, "aborted", "did_not_happen", 0, "was wounded")
    request = TraceStep(BEGUN_US + 300, 2, "", "decision asked", {"to_node": 1, "group": "c1"})
    of_one_shard = TraceStep(BEGUN_US, 2, "", "begun", {"attempt": 1, "home": "s1"})
    never = context_of(status=aborted, steps=STEPS[:3])["decision"]
    assert never == "abort, which needs no record: its commit group was never asked to commit it"
    for steps in ([*STEPS[:3], request], [of_one_shard], []):
        assert context_of(status=aborted, steps=steps)["decision"].startswith("abort; no node remembers")


def test_a_read_only_commit_shows_confirmations_and_no_log_record() -> None:
    released = TraceStep(BEGUN_US, 3, "s4", "released", {})
    context = context_of(steps=[released], status=TxnStatus(TXN, "committed", "happened", 0, "it changed nothing"))
    (shard,) = context["shards"]
    assert (shard["vote"], shard["end"]) == ("yes, without an entry: it only read", "released")
    assert context["decision"] == "commit; it changed nothing, so no log has a record of it"
    assert ("Reason", "it changed nothing") in context["facts"]


def test_a_step_shows_its_offset_and_links_to_the_blocking_transaction() -> None:
    step = context_of()["steps"][2]
    assert (step["offset"], step["group"], step["node"], step["step"]) == ("90 µs", "s1", "n3", "waits for a lock")
    assert step["detail"] == [{"name": "behind", "text": {"link": OTHER, "message": short_id(OTHER)}}]


def test_a_cause_that_equals_the_reason_is_shown_once() -> None:
    aborted = TxnStatus(TXN, "aborted", "did_not_happen", 0, "was fenced")
    same, other = (
        context_of(status=aborted, transaction=transaction(cause=cause)) for cause in ("was fenced", "wounded")
    )
    assert [value for _, value in same["facts"]].count("was fenced") == 1
    assert ("Cause", "wounded") in other["facts"]


def test_repeated_steps_of_a_group_are_collapsed() -> None:
    retries = [TraceStep(BEGUN_US + each * 300_000, 3, "s1", "in doubt", {"asks": "home"}) for each in range(1, 5)]
    other = TraceStep(BEGUN_US + 700_000, 1, "s4", "in doubt", {"asks": "home"})
    steps = context_of(steps=[STEPS[0], retries[0], retries[1], other, retries[2], STEPS[-1], retries[3]])["steps"]
    assert [(each["group"], each["step"], each["times"], each["until"]) for each in steps] == [
        ("gateway", "begun", 1, ""),
        ("s1", "in doubt", 3, "900 ms"),
        ("s4", "in doubt", 1, ""),
        ("s1", "ended", 1, ""),
        ("s1", "in doubt", 1, ""),
    ]


def test_a_shard_that_voted_yes_waits_until_it_hears_the_outcome() -> None:
    undecided = TxnStatus(TXN, "undecided", "unknown")
    assert context_of(status=undecided, transaction=None, steps=STEPS[:4])["waits"]
    assert not context_of(status=undecided, transaction=None, steps=STEPS)["waits"]
    assert not context_of(steps=STEPS[:4])["waits"]
    assert not context_of(status=undecided, transaction=None, steps=STEPS[:3])["waits"]


def test_a_message_without_a_recipient_says_that_no_leader_is_known() -> None:
    unsent = TraceStep(BEGUN_US, 2, "", "sent", {"to_node": 0, "group": "s1"})
    assert context_of(steps=[unsent])["steps"][0]["detail"][0]["text"]["message"] == "nobody: no leader is known"


def test_a_forgotten_transaction_still_shows_its_status() -> None:
    context = context_of(transaction=None, steps=[])
    assert (context["state"], context["timeline"], context["steps"]) == ("committed", {}, [])
    assert context["decision"] == "commit; no node remembers the ballot and slot any more"
    assert context["since"] == "2023-11-14 22:13:20.000"


def test_the_record_of_the_gateway_is_shown_if_the_commit_group_does_not_answer() -> None:
    context = context_of(status=None, steps=[])
    assert (context["state"], context["decision"]) == ("committed", "none is known")
    assert ("Status", "its commit group did not answer") in context["facts"]
    assert context_of(status=None, transaction=None, steps=[])["state"] == "undecided"
    assert context_of(status=TxnStatus(TXN, "undecided", "unknown"), transaction=None, steps=[])["state"] == "undecided"
