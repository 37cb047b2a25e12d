"""Tests how the transaction pages present the nodes' records."""

from __future__ import annotations

from typing import Any

import pytest

from monitoring.transactions import FILTER_WORDS, listed, short, told
from tests.support.fake_admin import BEGUN_US, OTHER, STEPS, TXN, transaction
from txstore.protocol.requests import FILTERS, Fate, StatementText, Step, Trace, Transactions


def row(**changes: Any) -> dict[str, Any]:
    (found,) = listed(Transactions([transaction(**changes)], "", {1: 5}), "newest", BEGUN_US + 3_000_000)["rows"]
    return found  # type: ignore[no-any-return]


def test_a_row_shows_state_times_nodes_and_the_first_statement() -> None:
    shown = row()
    assert (shown["state"], shown["kind"], shown["duration"], shown["age"]) == ("committed", "good", "4.2 ms", "3 s")
    assert (shown["gateway"], shown["shards"]) == ("n2", "s1, s4")
    assert (shown["sql"], shown["more"], shown["cause"]) == ("UPDATE t SET x = $1", "and 1 more", "")


def test_a_long_statement_is_truncated() -> None:
    shown = row(statements=[StatementText("x" * 500)])
    assert len(shown["sql"]) < 100
    assert shown["sql"].endswith("…")


def test_an_aborted_row_shows_its_cause_and_whether_it_was_retried() -> None:
    shown = row(state="aborted", cause="was wounded", retried_as=OTHER)
    assert (shown["kind"], shown["cause"], shown["is_retried"]) == ("bad", "was wounded", True)


def test_an_active_row_has_no_duration_and_an_in_doubt_row_names_its_shards() -> None:
    assert row(state="active", ended_us=0)["duration"] == ""
    shown = row(state="undecided", ended_us=0, shards=[], statements=[], in_doubt={"s4": 700, "s1": 50})
    assert (shown["state"], shown["waiting"]) == ("in doubt", "prepared: s1 for 0.1 s, s4 for 0.7 s")
    assert shown["shards"] == "s1, s4"


@pytest.mark.parametrize("which", FILTERS)
def test_an_empty_list_has_an_explanation(which: str) -> None:
    shown = listed(Transactions([], "", {}), which, BEGUN_US)
    assert (shown["rows"], shown["next"], shown["nothing"]) == ([], "", FILTER_WORDS[which][1])
    assert [tab["filter"] for tab in shown["tabs"] if tab["is_current"]] == [which]


def test_a_page_links_to_the_next_and_names_silent_nodes() -> None:
    shown = listed(Transactions([], f"17.{TXN}", {1: BEGUN_US}, [3]), "slow", BEGUN_US)
    assert (shown["next"], shown["silent"]) == (f"filter=slow&after=17.{TXN}", ["n3"])
    assert shown["since"] == "2023-11-14 22:13:20.000"


def shown_of(**changes: Any) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "id": TXN,
        "fate": Fate(TXN, "committed", "happened", 7),
        "transaction": transaction(),
        "steps": STEPS,
        "since_us": {1: BEGUN_US},
        **changes,
    }
    return told(Trace(**fields))


def test_external_databases_are_listed_apart_from_shards_with_their_times() -> None:
    noted = [
        Step(BEGUN_US + 1_000, 0, "sales", "prepared"),
        Step(BEGUN_US + 2_000, 0, "billing", "prepared"),
        Step(BEGUN_US + 3_000, 0, "sales", "committed"),
    ]
    shown = shown_of(steps=[*noted, *STEPS])
    assert shown["databases"] == [
        {"name": "billing", "prepared": "2023-11-14 22:13:20.002", "committed": "not known yet"},
        {"name": "sales", "prepared": "2023-11-14 22:13:20.001", "committed": "2023-11-14 22:13:20.003"},
    ]
    assert (shown["shards"], shown["decision"]) == (shown_of()["shards"], shown_of()["decision"])
    assert [(lane["name"], lane["node"]) for lane in shown["timeline"]["lanes"]][-2:] == [
        ("sales", ""),
        ("billing", ""),
    ]
    assert shown_of()["databases"] == []


def test_a_database_that_prepared_for_an_aborted_transaction_never_commits() -> None:
    noted = Step(BEGUN_US, 0, "sales", "prepared")
    (database,) = shown_of(steps=[noted], fate=Fate(TXN, "aborted", "did_not_happen"))["databases"]
    assert database["committed"] == "never: the transaction was aborted"


def test_the_decision_is_shown_with_ballot_and_slot() -> None:
    shown = shown_of()
    assert (shown["state"], shown["kind"]) == ("committed", "good")
    assert shown["decision"] == "commit, by c1 in ballot 3.n1, slot 12"
    assert ("Commit timestamp", "7") in shown["facts"]


def test_a_single_shard_transaction_is_decided_by_the_entry_of_its_shard() -> None:
    committed = Step(BEGUN_US, 3, "s1", "committed", {"term": 4, "slot": 99, "commit_ts": 7})
    aborted = Step(BEGUN_US, 3, "s1", "aborted", {"term": 4, "slot": 99, "reason": "fenced"})
    assert shown_of(steps=[committed])["decision"] == "commit, by s1 in term 4, slot 99"
    assert shown_of(steps=[aborted])["decision"] == "abort, by s1 in term 4, slot 99"


def test_each_shard_shows_its_vote_and_its_end() -> None:
    (shard,) = shown_of()["shards"]
    assert shard == {
        "name": "s1",
        "node": "n3",
        "vote": "yes (term 4, slot 99)",
        "end": "committed (term 4, slot 100)",
    }
    refused = Step(BEGUN_US, 3, "s4", "turned down", {"cause": "wounded by an older transaction", "winner": OTHER})
    (shard,) = shown_of(steps=[refused])["shards"]
    assert (shard["vote"], shard["end"]) == ("no: wounded by an older transaction", "")


def test_a_no_vote_shows_its_first_reason() -> None:
    causes = ("wounded by an older transaction", "aborted")
    refused = [Step(BEGUN_US, node, "s4", "turned down", {"cause": cause}) for node, cause in enumerate(causes, 1)]
    (shard,) = shown_of(steps=refused)["shards"]
    assert shard["vote"] == "no: wounded by an older transaction"


def test_an_abort_that_never_reached_its_home_is_shown_as_needing_no_record() -> None:
    aborted = Fate(TXN, "aborted", "did_not_happen", 0, "was wounded")
    asked = Step(BEGUN_US + 300, 2, "", "decision asked", {"to_node": 1, "group": "c1"})
    of_one_shard = Step(BEGUN_US, 2, "", "begun", {"attempt": 1, "home": "s1"})
    never = shown_of(fate=aborted, steps=STEPS[:3])["decision"]
    assert never == "abort, which needs no record: its home was never asked to commit it"
    for steps in ([*STEPS[:3], asked], [of_one_shard], []):
        assert shown_of(fate=aborted, steps=steps)["decision"].startswith("abort; no node remembers")


def test_a_read_only_commit_shows_confirmations_and_no_log_record() -> None:
    released = Step(BEGUN_US, 3, "s4", "released", {})
    shown = shown_of(steps=[released], fate=Fate(TXN, "committed", "happened", 0, "it changed nothing"))
    (shard,) = shown["shards"]
    assert (shard["vote"], shard["end"]) == ("yes, without an entry: it only read", "released")
    assert shown["decision"] == "commit; it changed nothing, so no log has a record of it"
    assert ("Reason", "it changed nothing") in shown["facts"]


def test_a_step_shows_its_offset_and_links_to_the_blocking_transaction() -> None:
    step = shown_of()["steps"][2]
    assert (step["offset"], step["group"], step["node"], step["step"]) == ("90 µs", "s1", "n3", "waits for a lock")
    assert step["detail"] == [{"name": "behind", "text": {"link": OTHER, "words": short(OTHER)}}]


def test_a_cause_that_equals_the_reason_is_shown_once() -> None:
    aborted = Fate(TXN, "aborted", "did_not_happen", 0, "was fenced")
    same, other = (shown_of(fate=aborted, transaction=transaction(cause=cause)) for cause in ("was fenced", "wounded"))
    assert [value for _, value in same["facts"]].count("was fenced") == 1
    assert ("Cause", "wounded") in other["facts"]


def test_repeated_steps_of_a_group_are_collapsed() -> None:
    asks = [Step(BEGUN_US + each * 300_000, 3, "s1", "in doubt", {"asks": "home"}) for each in range(1, 5)]
    other = Step(BEGUN_US + 700_000, 1, "s4", "in doubt", {"asks": "home"})
    steps = shown_of(steps=[STEPS[0], asks[0], asks[1], other, asks[2], STEPS[-1], asks[3]])["steps"]
    assert [(each["group"], each["step"], each["times"], each["until"]) for each in steps] == [
        ("gateway", "begun", 1, ""),
        ("s1", "in doubt", 3, "900 ms"),
        ("s4", "in doubt", 1, ""),
        ("s1", "ended", 1, ""),
        ("s1", "in doubt", 1, ""),
    ]


def test_a_shard_that_voted_yes_waits_until_it_hears_the_outcome() -> None:
    undecided = Fate(TXN, "undecided", "unknown")
    assert shown_of(fate=undecided, transaction=None, steps=STEPS[:4])["waits"]
    assert not shown_of(fate=undecided, transaction=None, steps=STEPS)["waits"]
    assert not shown_of(steps=STEPS[:4])["waits"]
    assert not shown_of(fate=undecided, transaction=None, steps=STEPS[:3])["waits"]


def test_a_message_without_a_recipient_says_that_no_leader_is_known() -> None:
    unsent = Step(BEGUN_US, 2, "", "sent", {"to_node": 0, "group": "s1"})
    assert shown_of(steps=[unsent])["steps"][0]["detail"][0]["text"]["words"] == "nobody: no leader is known"


def test_a_forgotten_transaction_still_shows_its_fate() -> None:
    shown = shown_of(transaction=None, steps=[])
    assert (shown["state"], shown["timeline"], shown["steps"]) == ("committed", {}, [])
    assert shown["decision"] == "commit; no node remembers the ballot and slot any more"
    assert shown["since"] == "2023-11-14 22:13:20.000"


def test_the_record_of_the_gateway_is_shown_if_the_home_does_not_answer() -> None:
    shown = shown_of(fate=None, steps=[])
    assert (shown["state"], shown["decision"]) == ("committed", "none is known")
    assert ("Fate", "its home did not answer") in shown["facts"]
    assert shown_of(fate=None, transaction=None, steps=[])["state"] == "undecided"
    assert shown_of(fate=Fate(TXN, "undecided", "unknown"), transaction=None, steps=[])["state"] == "undecided"
