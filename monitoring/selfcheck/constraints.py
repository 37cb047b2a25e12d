"""Defines the workloads for UNIQUE and for foreign keys.

A write that a constraint lets pass proves that certain rows were absent. So the history records it as a scan that found
nothing, followed by an insert. Two writes that exclude each other then form a cycle, which the checker finds.
"""

from __future__ import annotations

from monitoring.selfcheck.checker.history import INSERT, SCAN, Operation
from monitoring.selfcheck.scratch import Place, Scratch, Supply
from monitoring.selfcheck.session import Session
from monitoring.selfcheck.workloads import OfSets
from txstore.protocol.requests import Statement


class Unique(OfSets):
    """Rows on different shards compete for one unique value, by INSERT, ON CONFLICT or UPDATE. Reads use the index."""

    name, tables = "unique", {"claims": "claims"}
    turns = 5

    def draw(self, session: Session, group: int) -> None:
        if session.rng.random() < 0.25:
            self.look(session, group)
            return
        (place,), id, table = self.places(group), session.value(), self.scratch.name("claims")
        claim = Operation(INSERT, place, id)
        insert = self.scratch.statement(claim)
        ways = [
            [insert],
            [Statement(f"{insert.sql} ON CONFLICT (grp) DO NOTHING", insert.params, 1)],
            [
                Statement(insert.sql, [None, *insert.params[1:]], 1),
                Statement(f"UPDATE {table} SET grp = $1 WHERE id = $2", [group, id], 1),
            ],
        ]
        session.one_shot([_absence(place), claim], session.rng.choice(ways))


class ForeignKey(OfSets):
    """Some transactions give a parent a child, and others delete it and note that in `graves`. One foreign key has an
    index and is checked at once, and the other has none and is checked at the commit."""

    name = "foreign-key"
    tables = {"parents": "registers", "graves": "sets", "children": "children", "late_children": "late children"}
    turns = 5

    def __init__(self, scratch: Scratch) -> None:
        super().__init__(scratch)
        self.parents = Supply(scratch, "parents", "id", "({0})")

    def reach(self, end: int) -> None:
        self.parents.reach(end)

    def places(self, group: int) -> list[Place]:
        return [Place(table, group) for table in self.tables if table != "parents"]

    def draw(self, session: Session, group: int) -> None:
        (grave, *children), chance = self.places(group), session.rng.random()
        if chance < 0.2:
            self.look(session, group)
        elif chance < 0.6:
            birth = Operation(INSERT, session.rng.choice(children), session.value())
            session.one_shot([_absence(grave), birth], [self.scratch.statement(birth)])
        else:
            burial = Operation(INSERT, grave, session.value())
            delete = Statement(f"DELETE FROM {self.scratch.name('parents')} WHERE id = $1", [group], 1)
            absences = [_absence(place) for place in (grave, *children)]
            session.one_shot([*absences, burial], [delete, self.scratch.statement(burial)])


def _absence(place: Place) -> Operation:
    return Operation(SCAN, place, frozenset())
