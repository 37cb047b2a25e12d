"""Describes why a cluster has not settled yet."""

from __future__ import annotations

from nodes.replicas.driver import Driver


def unsettled(drivers: list[Driver], targets: dict[str, int]) -> str:
    """Describes the first unsettled thing, or returns "". Every replica must have applied its slot in `targets`."""
    leader_counts: dict[str, int] = {}
    for driver in drivers:
        if driver.disk.write_error:
            return f"n{driver.node} has not yet noticed that its disk has room"
        for group in driver.groups.values():
            machine = group.machine
            leading = getattr(machine, "leadership", None)
            if leading is not None:
                leader_counts[group.group] = leader_counts.get(group.group, 0) + 1
            if group.applied_slot < targets.get(group.group, 0):
                return f"n{driver.node} is behind in {group.group}"
            prepared = getattr(machine.state, "prepared", None)  # type: ignore[attr-defined]
            if prepared:
                return f"{len(prepared)} transactions are in doubt at {group.group}"
            if getattr(machine.state, "spilled", None) or getattr(machine.state, "discarded", None):  # type: ignore[attr-defined]
                return f"spills are not undone at {group.group}"
            if leading is not None and group.group[0] == "s":
                if leading.participant.active or len(leading.participant.locks):
                    return f"locks are held at {group.group}"
                if leading.sequences.waiting() or any(each.left for each in leading.sequences.reservations.values()):
                    return f"values of sequences are reserved or awaited at {group.group}"
            elif leading is not None and (leading.unacknowledged or machine.state.unacknowledged):  # type: ignore[attr-defined]
                return f"decisions are unfinished at {group.group}"
        gateway = driver.gateway
        if gateway.attempts.running or gateway.attempts.sessions or gateway.reads.running or gateway.statistics.current:
            return f"requests are running at n{driver.node}"
    wrong = [name for name in drivers[0].router.members if leader_counts.get(name) != 1]
    return f"leaders: {leader_counts}" if wrong else ""


def misplaced_leader(drivers: list[Driver]) -> str:
    """Describes a group that should have returned to its preferred leader, or returns ""."""
    for driver in drivers:
        for group in driver.groups.values():
            if group.served_epoch and group.preferred != driver.node and not group.log.was_transferred:
                return f"n{driver.node} has not returned {group.group} to its preferred leader"
    return ""
