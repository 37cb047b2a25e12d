"""Decides from one status whether the store serves, for the banner on every page of the admin.

*Invariant*: it uses only the present status, neither an earlier one nor the recorded checks.
"""

from enum import StrEnum
from typing import Any, NamedTuple


class Coverage(StrEnum):
    """How much of the store serves."""

    ALL = "all"
    AT_RISK = "at-risk"  # all of it, but one more failure could stop a group
    PARTLY = "partly"
    NOT_AT_ALL = "not-at-all"


ORACLE_GROUP = "c1"  # It has the timestamp oracle, so the store does not serve without it.
MAX_NAMES = 8


class Availability(NamedTuple):
    """The content of the banner. `headline` and `detail` are sentences."""

    state: Coverage
    headline: str
    detail: str


def availability(status: dict[str, Any] | None) -> Availability:
    """Returns the banner for a status (nodes/reports/status.py). `status` is None if no node answers."""
    if status is None:
        return Availability(Coverage.NOT_AT_ALL, "The store does not serve.", "No node answers this web server.")
    groups = status["groups"]
    faults = _faults(status)
    if not groups:
        return Availability(Coverage.NOT_AT_ALL, "The store does not serve.", "The cluster is still starting.")
    spare = {group["group"]: _spare_replicas(group) for group in groups}
    # These groups cannot serve, because they have no leader or no majority.
    if lost := [group["group"] for group in groups if not group["leader"] or spare[group["group"]] < 0]:
        missing = "majority" if all(spare[name] < 0 for name in lost) else "leader"
        which = "any group" if len(lost) == len(groups) else _listed(lost)
        detail = f"{faults}There is no {missing} in {which}."
        # The names of shards begin with "s".
        if ORACLE_GROUP in lost or all(name in lost for name in spare if name.startswith("s")):
            return Availability(Coverage.NOT_AT_ALL, "The store does not serve.", detail)
        return Availability(
            Coverage.PARTLY, "The store serves only in part.", f"{detail} Requests that need them fail."
        )
    # These nodes refuse writes because of their disks.
    refusing = {node["node"] for node in status["nodes"] if node.get("refusal")}
    if read_only := [group["group"] for group in groups if group["leader"] in refusing]:
        return Availability(
            Coverage.PARTLY, "The store serves only in part.", f"{faults}Writes to {_listed(read_only)} fail."
        )
    # This is the number of further nodes that every group can lose.
    if (count := min(_spare_replicas(group, frozenset(refusing)) for group in groups)) > 0:
        nodes = "any one node" if count == 1 else f"any {count} nodes"
        return Availability(Coverage.ALL, "The store serves.", f"{faults}It tolerates the failure of {nodes}.")
    if faults:
        return Availability(
            Coverage.AT_RISK, "The store still serves, but tolerates no further failure.", faults.strip()
        )
    return Availability(Coverage.AT_RISK, "The store serves, but tolerates no failure.", "That takes three replicas.")


def _spare_replicas(group: dict[str, Any], without: frozenset[int] = frozenset()) -> int:
    """Returns how many voters the group can lose, not counting those on the nodes `without`.

    It is negative without a majority, although a leader may remain for a moment.
    """
    running = {replica["node"] for replica in group["replicas"] if not replica["stopped"]} - without
    majority = len(group["members"]) // 2 + 1
    return len(running & set(group["members"])) - majority


def _faults(status: dict[str, Any]) -> str:
    """Returns a sentence for each kind of fault, each followed by a space."""
    stopped = {replica["node"] for group in status["groups"] for replica in group["replicas"] if replica["stopped"]}
    nodes_by_sentence = {
        "{} did not answer. ": [node["name"] for node in status["nodes"] if not node["up"]],
        "{} cannot write to disk. ": [node["name"] for node in status["nodes"] if node.get("refusal")],
        "A replica has stopped on {}. ": [node["name"] for node in status["nodes"] if node["node"] in stopped],
    }
    return "".join(sentence.format(_listed(names)) for sentence, names in nodes_by_sentence.items() if names)


def _listed(names: list[str]) -> str:
    """Joins at least one name into a phrase such as "n1, n2 and n3", and abbreviates a long list."""
    *first, last = names if len(names) <= MAX_NAMES else [*names[:MAX_NAMES], f"{len(names) - MAX_NAMES} more"]
    return f"{', '.join(first)} and {last}" if first else last
