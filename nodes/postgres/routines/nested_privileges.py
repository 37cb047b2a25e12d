"""Keeps code from having tables read or locked for a statement that it may not run.

PostgreSQL reports a plan before it checks the privileges, and does not report a denial that a handler catches. Nor does
a plan name its role, which SECURITY DEFINER, foreign keys and deferred triggers change. So if the caller's privileges
are not enough, the run is repeated with *probes* on the tables (setup/42-probes.sql), which report that role.

A plan that was denied stays cached, and another role could run it without a report. So the run goes on past a denial
only if it has a single role.
See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.privileges import as_json
from nodes.postgres.routines.recorder import Recorder, has_scan
from nodes.sql import tree
from nodes.sql.schema import EntryKind
from nodes.sql.tree import CmdType, Node, RTEKind


class NestedPrivileges:
    """Checks the privileges for the statements that code has planned in one run.

    `statements` are the parsed `recorder.plans`, in the same order, although the last ones may be missing. Methods name
    a statement by its position there. The *caller* is the role of the client's own statement. `never_run` gets the
    statements that PostgreSQL has certainly denied.
    """

    def __init__(self, database: EmbeddedDatabase, recorder: Recorder, statements: list[Node]) -> None:
        self._database = database
        self._recorder = recorder
        self._statements = statements
        self._roles = [recorder.planners[shape] for shape in recorder.plans]
        self.refusal = ""
        self.never_run: set[int] = set()

    def check(self, probed: set[str], has_timed_out: bool, has_one_role: Callable[[], bool]) -> tuple[int, set[str]]:
        """Returns how many of the statements may have their rows read, and the names of the tables that need probes.

        `probed` has the tables that had probes in this run. If a role has lacked a privilege, so that a handler must
        have caught that error, this also sets `refusal`, unless the run `has_one_role`.
        """
        # The caller's own privileges are not enough for these statements, but they may have run as another role.
        unproven = self._denied([(at, str(self._database.context.role_id)) for at in range(len(self._statements))])
        needed = {name for at in unproven for name in self._tables(self._statements[at]["rtable"]).values()}
        if not needed <= probed:
            return min(unproven), probed | needed
        denied = self._denied([(at, role) for at in unproven for role in self._roles[at] if role])
        denied |= {at: name for at, name in unproven.items() if not self._has_known_role(at)}
        if denied and has_one_role():
            self.never_run = set(filter(self._is_callers, denied))
            denied = {at: name for at, name in denied.items() if at not in self.never_run}
        if denied and not has_timed_out:  # else the statement may not have begun, and another run follows
            name = denied[min(denied)]
            feature = f"an exception handler for a missing privilege on {name}, beside the code of another role"
            self.refusal = f"{feature}: use has_table_privilege"
        return min(denied, default=len(self._statements)), probed

    def _is_callers(self, at: int) -> bool:
        """Returns whether only the caller has planned the statement. PostgreSQL checks a foreign key as its table's
        owner, by a scan. A statement without a scan reports no role.
        """
        roles = self._roles[at] - {str(self._database.context.role_id)}
        return not roles or (roles == {""} and not has_scan(list(self._recorder.plans)[at]))

    def _denied(self, runs: list[tuple[int, str]]) -> dict[int, str]:
        """Takes pairs of a statement and the id of a role. Maps each statement whose role lacks a privilege to the name
        of the relation.
        """
        # `checkAsUser` is 0 unless the relation is used as another role, such as the owner of a view.
        wanted = [
            (at, role if info["checkAsUser"] == "0" else info["checkAsUser"], info["relid"], info["requiredPerms"])
            for at, role in runs
            for info in self._statements[at]["permInfos"] or ()
            if self._database.entry_of(info["relid"])
        ]
        if not wanted:
            return {}
        query = f"SELECT * FROM txstore_denied({as_json(wanted)})"
        rows = self._database.derived(
            (NestedPrivileges, query), lambda: self._database.connection.rows(query), len(query)
        )
        return {int(at): name for at, name in rows}

    def _has_known_role(self, at: int) -> bool:
        """Returns whether the probes have told as which role the statement has run.

        Only a scan surely reports its own role. Another statement may have got the role of a failed planning. An INSERT
        needs no role if its probe has fired, because that happens only after its privileges were checked.
        """
        nodes = list(tree.walk(self._statements[at]))
        ranges = self._statements[at]["rtable"]
        if self._tables([ranges[int(node["scanrelid"]) - 1] for node in nodes if node.get("scanrelid", "0") != "0"]):
            return "" not in self._roles[at]
        return all(
            id in self._recorder.inserted if node["operation"] == CmdType.CMD_INSERT else "" not in self._roles[at]
            for node in nodes
            if node[""] == "MODIFYTABLE"
            for id in self._tables([ranges[int(node["nominalRelation"]) - 1]])
        )

    def _tables(self, ranges: list[Node]) -> dict[str, str]:
        """Returns the names of the users' tables among these items of a range table, by their ids."""
        # A trigger's transition table has the id of its table too, but no probe.
        ids = [item["relid"] for item in ranges if item["rtekind"] == RTEKind.RTE_RELATION]
        entries = {id: self._database.entry_of(id) for id in ids}
        return {id: entry.name for id, entry in entries.items() if entry is not None and entry.kind == EntryKind.TABLE}
