"""Keeps code from having tables read or locked for a statement that it may not run (decision 021).

PostgreSQL reports a plan before it checks the privileges, and does not report a denial that a handler catches. Nor does
a plan name its role, which SECURITY DEFINER, foreign keys and deferred triggers change. So if the caller's privileges
are not enough, the run is repeated with *probes* on the tables (setup/42-probes.sql), which report that role.
"""

from __future__ import annotations

import msgspec

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.connection import quote_literal
from nodes.postgres.routines.recorder import Recorder
from nodes.sql import tree
from nodes.sql.gather.planner import INSERT
from nodes.sql.schema import TABLE
from nodes.sql.tree import Node


class NestedPrivileges:
    """`statements` are the first plans of the `recorder`, in its order."""

    def __init__(self, database: EmbeddedDatabase, recorder: Recorder, statements: list[Node]) -> None:
        self._database = database
        self._recorder = recorder
        self._statements = statements
        self._roles = [recorder.planners[each] for each in recorder.plans]
        self.refusal = ""

    def check(self, probed: set[str], has_timed_out: bool) -> tuple[int, set[str]]:
        """Returns how many of the statements count, and the tables that need probes. May set `refusal`."""
        unproven = self._denied([(at, str(self._database.context.role_id)) for at in range(len(self._statements))])
        needed = {name for at in unproven for name in self._tables(self._statements[at]["rtable"]).values()}
        if not needed <= probed:
            return min(unproven), probed | needed
        denied = self._denied([(at, role) for at in unproven for role in self._roles[at] if role])
        denied |= {at: name for at, name in unproven.items() if not self._has_known_role(at)}
        if denied and not has_timed_out:  # else the statement may not have begun, and another run follows
            name = denied[min(denied)]
            self.refusal = f"an exception handler for a missing privilege on {name}: use has_table_privilege"
        return min(denied, default=len(self._statements)), probed

    def _denied(self, runs: list[tuple[int, str]]) -> dict[int, str]:
        """Takes statements with roles. Maps those that lack a privilege to the name of the relation."""
        wanted = [
            (at, role if each["checkAsUser"] == "0" else each["checkAsUser"], each["relid"], each["requiredPerms"])
            for at, role in runs
            for each in self._statements[at]["permInfos"] or ()
            if self._database.entry_of(each["relid"])
        ]
        query = f"SELECT * FROM txstore_denied({quote_literal(msgspec.json.encode(wanted).decode())})"
        return {int(at): name for at, name in self._database.connection.rows(query)} if wanted else {}

    def _has_known_role(self, at: int) -> bool:
        """Only a scan surely reports its own role. Another statement may have got the role of a failed planning."""
        nodes = list(tree.walk(self._statements[at]))
        ranges = self._statements[at]["rtable"]
        if self._tables([ranges[int(each["scanrelid"]) - 1] for each in nodes if each.get("scanrelid", "0") != "0"]):
            return "" not in self._roles[at]
        return all(
            id in self._recorder.inserted if each["operation"] == INSERT else "" not in self._roles[at]
            for each in nodes
            if each[""] == "MODIFYTABLE"
            for id in self._tables([ranges[int(each["nominalRelation"]) - 1]])
        )

    def _tables(self, ranges: list[Node]) -> dict[str, str]:
        """Returns their names by their ids."""
        entries = {each["relid"]: self._database.entry_of(each["relid"]) for each in ranges if "relid" in each}
        return {id: each.name for id, each in entries.items() if each is not None and each.kind == TABLE}
