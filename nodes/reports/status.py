"""Builds the status of a node, and merges those of all nodes into the *wide* status, as plain dictionaries.

    {"node": 1, "cluster_id": "9f…", "boot": 3, "ready": true, "clock_ms": 17…,
     "waiting": [[4, "127.0.0.1:7104", "5c…"]], "leaving": [[2, 4]], "gone": [],
     "nodes": [{"node": 1, "name": "n1", "address": "127.0.0.1:7101", "up": true, "error": "", "since_ms": 17…,
                "version": "0.5.0", "boot": 3, "ready": true, "free_bytes": 123, "refusal": "", "clock_ahead_ms": 0,
                "postgres": {"icu": "153.128.46", "libc": "2.36", "extensions": "citext hstore"}}],
     "groups": [{"group": "s1", "kind": "shard", "leader": 2, "epoch": 7, "members": [2, 3, 1], "learners": [],
                 "compared_ago_ms": 4000, "whole_compared_ago_ms": 24000, "split_waiting_ms": null, "retired": false,
                 "replicas": [{"node": 2, "role": "leader", "applied_slot": 10, "last_slot": 10, "lag": 0,
                               "first_slot": 1, "stores_taken_over": 0, "stopped": ""}]}],
     "in_doubt": {"count": 0, "oldest_ms": 0},
     "journal": {"fdatasync": 31, "durable": 31, "free_bytes": 123, "segment": 5, "released": 3},
     "requests": {"live": 0, "committed": 7, "aborted": 3, "read": 3},
     "aborts": {"timed_out": 1, "wounded": 2},
     "per_second": [[17…, 5, 0, 2]],
     "changes": [{"at_ms": 17…, "kind": "leads", "node": 2, "group": "s1", "words": "", "seen_by": [2]}]}

The example leaves out some fields of the answering node, which `Node.local_status` adds (nodes/runtime/node.py). Only a
wide status has `nodes`, other nodes' groups, `per_second` (second, committed, aborted, read) and the events in
`changes` (nodes/recorders/activity.py). Their times use the answering node's wall clock, `clock_ms`.

- `nodes` omits waiting and gone nodes. `since_ms` is when a node connected or, if it is down, was last heard. `boot`
  counts its starts. `refusal` says why its disk makes it refuse writes. `clock_ahead_ms` is its clock's offset from the
  answering node's, accurate to half a round trip. The fields from `version` on are null if it is down.
- `waiting` has the number, address and incarnation of each node that asks to join. `leaving` pairs a node with its
  successor, or with 0 for any node with room.
- A group's `leader` is null until it has applied its own first entry. `members` are the voters. `compared_ago_ms` is
  the time since a majority of replicas agreed on a part of the rows, and `whole_compared_ago_ms` the time since they
  finished comparing all rows. Each is null if that has not happened since the nodes that led the group started.
- `split_waiting_ms` says for how long the shard's leader has held off a split for open transactions, or is null.
- A shard that has split is `retired`, and is listed until it is deleted. A replica of its children has the role
  `building` until it has its rows.
- A replica's `lag` counts the chosen entries that it has not applied. `first_slot` is its oldest log entry.
  `stores_taken_over` counts the store copies that it received because it could not catch up from the log.
- `oldest_ms` is the age of the oldest transaction in doubt at any serving leader.
- Journal segments up to `released` are deleted, at the latest when the next segment begins.
- `requests` and `aborts` (by cause, see nodes/gateway/failures/errors.py) count since each answering node started.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from nodes.core.membership import Members, NodeDescriptor
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.participant.state_machine import Shard
from nodes.recorders.activity import merged_events, merged_series
from nodes.replicas.driver import Driver
from nodes.replicas.group import Group
from nodes.storage.journal import Journal
from txstore.protocol.ids import node_name

REQUESTS = ("live", "committed", "aborted", "read")
COMPARED = ("compared_ago_ms", "whole_compared_ago_ms")

Status = dict[str, Any]


def before_bootstrap() -> Status:
    """Returns the status of a node that is not part of a cluster yet."""
    zeros = dict.fromkeys(REQUESTS, 0)
    return {
        "groups": [],
        "in_doubt": {"count": 0, "oldest_ms": 0},
        "requests": zeros,
        "aborts": {},
        "refusal": "",
        "per_second": [],
        "changes": [],
    }


def of_node(driver: Driver, wide: bool) -> Status:
    """Returns the status of this node's replicas and gateway. With `wide`, it also has `per_second` and `changes`."""
    live = len(driver.gateway.attempts.running) + len(driver.gateway.reads.running)
    local = {
        "groups": [_of_group(group) for group in driver.groups.values()],
        "in_doubt": in_doubt_summary(driver),
        "requests": dict(zip(REQUESTS, (live, *driver.counts.totals), strict=True)),
        "aborts": dict(sorted(driver.counts.causes.items())),
        "refusal": driver.disk.write_error,
    }
    if not wide:
        return local
    offset_ms = driver.env.clock_ms() - driver.env.monotonic_ms()
    return local | {"per_second": driver.counts.series(offset_ms), "changes": driver.events.report(offset_ms)}


def of_journal(journal: Journal, released: int) -> Status:
    """Returns the journal's part of the status: its number of syncs, its last durable submission, and its current
    segment. `released` is the last segment that is no longer needed.
    """
    return {
        "fdatasync": journal.syncs,
        "durable": journal.durable,
        "free_bytes": journal.free_bytes(),
        "segment": journal.segment,
        "released": released,
    }


def _of_group(group: Group) -> Status:
    log = group.log
    if group.served_epoch:
        role = "leader"
    elif log.is_leader:  # it is elected, but does not serve yet
        role = "candidate"
    else:
        role = "follower"
    if group.is_new_child:
        role = "building"
    replica = {
        "node": group.node,
        "role": "stopped" if group.failure else role,
        "applied_slot": group.applied_slot,
        "chosen_slot": log.chosen_slot,
        "last_slot": log.last_slot,
        "lag": max(0, log.chosen_slot - group.applied_slot),
        "first_slot": log.first_slot,
        "stores_taken_over": group.transfer.installed,
        "stopped": group.failure,
    }
    return {
        "group": group.group,
        "kind": "coordinator" if group.group[0] == "c" else "shard",
        "leader": group.node if group.served_epoch else None,
        "epoch": log.epoch,
        "members": list(group.configuration.members.voters),
        "learners": list(group.configuration.members.learners),
        "compared_ago_ms": _ago_ms(group, group.consistency.compared_at),
        "whole_compared_ago_ms": _ago_ms(group, group.consistency.fully_compared_at),
        "split_waiting_ms": _ago_ms(group, group.splitter.waits_since),
        "retired": group.configuration.members.split is not None,
        "replicas": [replica],
    }


def _ago_ms(group: Group, tick: int | None) -> int | None:
    return None if tick is None else (group.now - tick) * TICK_MS


def in_doubt_summary(driver: Driver) -> dict[str, int]:
    """Returns `count` and `oldest_ms` of the transactions that are in doubt at this node's leaders."""
    resolvers = [
        group.machine.leadership.resolver
        for group in driver.groups.values()
        if isinstance(group.machine, Shard) and group.machine.leadership is not None
    ]
    oldest_ticks = max((resolver.oldest_ticks() for resolver in resolvers), default=0)
    return {"count": sum(len(resolver) for resolver in resolvers), "oldest_ms": oldest_ticks * TICK_MS}


def merged(
    statuses: dict[int, Status],
    addresses: dict[int, tuple[str, int]],
    since_ms: dict[int, int],
    members: dict[str, Members],
) -> Status:
    """Merges the `statuses` of the nodes that answered, and shows the other nodes in `addresses` as down.

    These two and `since_ms` (see the module's docstring) are by node number. `members` is by group name.
    """
    nodes = [
        {
            "node": number,
            "name": node_name(number),
            "address": f"{host}:{port}",
            "up": number in statuses,
            "error": "" if number in statuses else "did not answer",
            "since_ms": since_ms[number],
            **_node_details(statuses.get(number)),
        }
        for number, (host, port) in sorted(addresses.items())
    ]
    groups = [_merged_group(name, statuses, members[name]) for name in members]
    doubts = [status["in_doubt"] for status in statuses.values()]
    in_doubt = {
        "count": sum(doubt["count"] for doubt in doubts),
        "oldest_ms": max((doubt["oldest_ms"] for doubt in doubts), default=0),
    }
    requests = [status["requests"] for status in statuses.values()]
    changes = {node: _changes_by_our_clock(status) for node, status in statuses.items()}
    return {
        **_merged_membership(statuses, set(addresses)),
        "nodes": nodes,
        "groups": groups,
        "in_doubt": in_doubt,
        "requests": {name: sum(counts.get(name, 0) for counts in requests) for name in REQUESTS},
        "aborts": _merged_counts([status.get("aborts", {}) for status in statuses.values()]),
        "per_second": merged_series(map(_seconds_by_our_clock, statuses.values())),
        "changes": merged_events(changes),
    }


def is_in_transition(wide: Status) -> bool:
    """Returns whether a group lacks its leader or a voter's replica, although none of its voters is down or stopped.

    Each handover, move, split and deletion looks like that for a moment, also because the nodes answer at different
    times. The fan-out then asks again, instead of raising a false alarm.
    """
    up = {node["node"] for node in wide["nodes"] if node["up"]}
    for group in wide["groups"]:
        voters = set(group["members"])
        replicas = group["replicas"]
        is_whole = group["leader"] and voters <= {replica["node"] for replica in replicas}
        if not is_whole and voters <= up and not any(replica["stopped"] for replica in replicas):
            return True
    return False


def _seconds_by_our_clock(response: Status) -> list[list[int]]:
    """Shifts a node's series to our clock, because its own may be wrong."""
    ahead_s = round(response.get("clock_ahead_ms", 0) / 1_000)
    return [[second - ahead_s, *counts] for second, *counts in response["per_second"]]


def _changes_by_our_clock(response: Status) -> list[dict[str, Any]]:
    offset_ms = response.get("clock_ahead_ms", 0)
    return [{**change, "at_ms": change["at_ms"] - offset_ms} for change in response["changes"]]


def _merged_counts(counts: list[dict[str, int]]) -> dict[str, int]:
    total: Counter[str] = Counter()
    for node_counts in counts:
        total.update(node_counts)
    return dict(sorted(total.items()))


def waiting_entry(descriptor: NodeDescriptor) -> tuple[int, str, str]:
    """Returns the entry in `waiting` for a node that asks to join."""
    return descriptor.node, f"{descriptor.host}:{descriptor.port}", descriptor.incarnation.hex()


def joining_node(statuses: Iterable[Status], node: int) -> NodeDescriptor | None:
    """Returns the descriptor of a joining node, or None if it has contacted none of these nodes."""
    for status in statuses:
        for number, address, incarnation in status["waiting"]:
            if number == node:
                host, _, port = address.rpartition(":")
                return NodeDescriptor(number, bytes.fromhex(incarnation), host, int(port))
    return None


def _merged_membership(statuses: dict[int, Status], known: set[int]) -> Status:
    """Merges the nodes' lists of waiting, leaving and gone nodes. `known` has the nodes that are members already.

    A node is gone if any status says so. Where the statuses name different successors for a leaving node, that of the
    leader of `s0` wins, because it comes last.
    """
    leader_last = sorted(statuses.values(), key=_leads_system)
    removed = sorted({node for status in leader_last for node in status["gone"]})
    leaving = {
        node: successor for status in leader_last for node, successor in status["leaving"] if node not in removed
    }
    waiting = {entry[0]: list(entry) for status in leader_last for entry in status["waiting"]}
    return {
        "waiting": [waiting[node] for node in sorted(waiting) if node not in known.union(removed)],
        "leaving": [[node, leaving[node]] for node in sorted(leaving)],
        "gone": removed,
    }


def _leads_system(status: Status) -> bool:
    return any(group["group"] == "s0" and group["leader"] is not None for group in status["groups"])


def clock_ahead_ms(sent_ms: int, remote_ms: int, received_ms: int) -> int:
    """Returns their clock minus ours, assuming that they read theirs halfway through the round trip."""
    return remote_ms - (sent_ms + received_ms) // 2


def _node_details(response: Status | None) -> Status:
    """Returns the fields that only the node itself knows."""
    if response is None:
        fields = ("version", "boot", "ready", "free_bytes", "refusal", "clock_ahead_ms", "postgres", "broken_objects")
        return dict.fromkeys((*fields, "hangs"))
    return {
        "version": response["version"],
        "boot": response["boot"],
        "ready": response["ready"],
        "free_bytes": response["journal"]["free_bytes"],
        "refusal": response.get("refusal", ""),
        "clock_ahead_ms": response.get("clock_ahead_ms", 0),
        "postgres": response.get("postgres"),
        "broken_objects": response.get("broken_objects", []),
        "hangs": response.get("hangs", {}),
    }


def _merged_group(name: str, statuses: dict[int, Status], members: Members) -> Status:
    """Merges what the replicas of one group report.

    If several claim to lead, the one with the newest epoch counts. Each replica's `lag` is measured against the highest
    chosen slot that any of them knows.
    """
    reports = [group for status in statuses.values() for group in status["groups"] if group["group"] == name]
    replicas = [replica for group in reports for replica in group["replicas"]]
    leading = max((group for group in reports if group["leader"]), key=lambda group: int(group["epoch"]), default=None)
    chosen = max((replica["chosen_slot"] for replica in replicas), default=0)
    ages = {field: [group[field] for group in reports if group.get(field) is not None] for field in COMPARED}
    for replica in replicas:
        replica["lag"] = max(0, chosen - replica["applied_slot"])
    return {
        "group": name,
        "kind": "coordinator" if name[0] == "c" else "shard",
        "leader": leading["leader"] if leading else None,
        "epoch": max((group["epoch"] for group in reports), default=0),
        "members": list(members.voters),
        "learners": list(members.learners),
        "split_waiting_ms": leading.get("split_waiting_ms") if leading else None,
        "retired": members.split is not None,
        **{field: min(reported, default=None) for field, reported in ages.items()},
        "replicas": sorted(replicas, key=lambda replica: int(replica["node"])),
    }
