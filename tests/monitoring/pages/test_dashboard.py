"""Tests how the cluster page presents a status, including which nodes are missing and since when."""

from __future__ import annotations

from typing import Any

import pytest

from monitoring.pages import dashboard
from nodes.recorders.activity import EventKind
from tests.support.fake_admin import NOW_MS, FakeCluster, group, node, status
from txstore.errors import Unavailable


def page_context(**changes: Any) -> dict[str, Any]:
    return dashboard.format_status(status(**changes), NOW_MS)


def cells(context: dict[str, Any]) -> list[tuple[str, str]]:
    return [(cell["node"], cell["words"]) for cell in context["groups"][0]["cells"]]


def test_a_healthy_cluster_shows_no_problems() -> None:
    context = page_context()
    assert [group["is_bad"] for group in context["groups"]] == [False, False]
    assert [(one["leader"], one["epoch"]) for one in context["groups"]] == [("n1", "ballot 3.n1"), ("n2", "term 7")]
    assert [node["leads"] for node in context["nodes"]] == [["c1"], ["s1"], []]


@pytest.mark.django_db
def test_the_verdict_names_a_silent_node_and_how_long_it_has_been_silent(cluster: FakeCluster) -> None:
    cluster.responses["status"] = status(nodes=[node(1), node(2, up=False, since_ms=NOW_MS - 200_000), node(3)])
    context = dashboard.cluster()["verdict"]
    (reason,) = [reason for reason in context["reasons"] if reason["kind"] == "bad"]
    assert (context["state"], reason["headline"], reason["age"]) == ("fail", "n2 has not answered", "3 min")


def test_aborts_are_listed_by_cause_most_frequent_first() -> None:
    def caption(**changes: Any) -> str:
        return next(str(tile["words"]) for tile in page_context(**changes)["tiles"] if tile["kind"] == "aborted")

    aborts = {"constraint": 1, "timed_out": 7, "wounded": 7}
    assert caption(aborts=aborts).endswith("; since the nodes started: 7 timed out, 7 wounded, 1 constraint")
    assert "since" not in caption(aborts={})


def test_each_replica_shows_its_state() -> None:
    context = page_context(groups=[group("s1", 1, 7, n2={"lag": 5}, n3={})])
    assert cells(context) == [("n1", "leader"), ("n2", "5 behind"), ("n3", "not reached")]
    assert context["groups"][0]["is_bad"]
    context = page_context(groups=[group("s1", 1, 7, n2={"stopped": "cannot apply slot 9"}, n3={"lag": 0})])
    assert cells(context) == [("n1", "leader"), ("n2", "stopped"), ("n3", "in step")]
    assert context["groups"][0]["cells"][1]["title"] == "cannot apply slot 9"


def test_only_a_significant_lag_is_highlighted() -> None:
    lag = dashboard.LAG_HIGHLIGHTED
    context = page_context(groups=[group("s1", 1, 7, n2={"lag": lag - 1}, n3={"lag": lag})])
    assert [cell["kind"] for cell in context["groups"][0]["cells"]] == ["leader", "ok", "behind"]


def test_a_node_outside_a_group_is_not_shown_as_missing() -> None:
    one = group("s1", 1, 7, n3={})
    one["members"] = [1, 2]
    assert cells(page_context(groups=[one])) == [("n1", "leader"), ("n2", "in step"), ("n3", "no replica")]


def test_a_learner_is_shown_as_learning_or_as_unreachable() -> None:
    one = group("s1", 1, 7, n3={"lag": 900})
    one |= {"members": [1, 2], "learners": [3]}
    context = page_context(groups=[one])
    assert cells(context) == [("n1", "leader"), ("n2", "in step"), ("n3", "learns")]
    assert not context["groups"][0]["is_bad"]
    one["replicas"] = one["replicas"][:2]
    assert cells(page_context(groups=[one]))[2] == ("n3", "learns")  # its node has not started the replica yet
    assert cells(page_context(groups=[one], nodes=[node(1), node(2), node(3, up=False)]))[2] == ("n3", "not reached")


def test_in_a_large_cluster_a_group_lists_only_its_replicas() -> None:
    child = group("s7", 1, 1, n2={"role": "building", "lag": 5_000})
    context = page_context(groups=[child], nodes=[node(number) for number in range(1, 51)])
    assert cells(context) == [("n1", "leader"), ("n2", "builds its store"), ("n3", "in step")]


def test_leaving_and_waiting_nodes_are_shown_and_removed_nodes_are_not() -> None:
    context = page_context(leaving=[[2, 0]], waiting=[[4, "127.0.0.1:7104", "aa"]], gone=[5])
    assert [node["is_leaving"] for node in context["nodes"]] == [False, True, False]
    assert context["waiting"] == ["n4 (127.0.0.1:7104)"]


def test_a_group_without_a_leader_is_marked_as_bad() -> None:
    context = page_context(groups=[group("s1", None, 7)])
    assert (context["groups"][0]["leader"], context["groups"][0]["is_bad"]) == ("", True)


def test_the_tiles_show_rates_and_in_doubt_transactions() -> None:
    tiles = {tile["kind"]: tile for tile in page_context(in_doubt={"count": 2, "oldest_ms": 65_000})["tiles"]}
    assert (tiles["committed"]["value"], tiles["read"]["value"], tiles["aborted"]["value"]) == ("4.0", "2.0", "0.1")
    assert (tiles["doubt"]["value"], tiles["doubt"]["words"]) == ("2", "prepared, the oldest for 65 s")
    tiles = {tile["kind"]: tile for tile in page_context(in_doubt={"count": 1, "oldest_ms": 3})["tiles"]}
    assert tiles["doubt"]["words"] == "prepared, the oldest for 3 ms"
    assert {tile["kind"]: tile for tile in page_context()["tiles"]}["doubt"]["words"] == "nothing waits for an outcome"


def test_every_kind_of_change_has_a_description() -> None:
    kinds = set(EventKind)
    assert kinds == set(dashboard.CHANGE_MESSAGES)
    assert set(dashboard.CHANGE_MESSAGES) >= dashboard.BAD_CHANGES


def test_a_change_names_the_nodes_that_saw_it() -> None:
    change = {"at_ms": NOW_MS - 3_000, "kind": "lost", "node": 2, "group": "", "words": "", "seen_by": [1, 3]}
    (reported,) = page_context(changes=[change])["changes"]
    assert (reported["words"], reported["seen_by"], reported["age"]) == (
        "the connection to n2 is lost",
        "n1, n3",
        "3 s",
    )
    assert reported["is_bad"]


def test_a_change_of_an_unknown_kind_is_still_shown() -> None:
    change = {"at_ms": NOW_MS, "kind": "moved", "node": 2, "group": "s1", "words": "", "seen_by": [2]}
    (reported,) = page_context(changes=[change])["changes"]
    assert reported["words"] == "n2: moved"


@pytest.mark.django_db
def test_a_silent_cluster_is_shown_with_its_last_known_state(cluster: FakeCluster) -> None:
    before = dashboard.cluster()
    cluster.responses["status"] = Unavailable("no node answers")
    first = dashboard.cluster()
    second = dashboard.cluster()
    reason = first["verdict"]["reasons"][0]
    assert (reason["headline"], reason["words"]) == ("The cluster has not answered", "no node answers")
    assert first["verdict"]["since"] == second["verdict"]["since"]
    assert first["is_old"]
    assert [node["name"] for node in first["nodes"]] == [node["name"] for node in before["nodes"]]
    cluster.responses["status"] = status()
    assert not dashboard.cluster()["is_old"]


@pytest.mark.django_db
def test_a_cluster_that_never_answered_is_shown_without_nodes(cluster: FakeCluster) -> None:
    cluster.responses["status"] = Unavailable("this data directory has no cluster yet")
    context = dashboard.cluster()
    assert (context["nodes"], context["is_old"]) == ([], True)
