"""Has PostgreSQL try a schema change in the mirror, and describes the objects before and after it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres.analysis import positioned
from nodes.postgres.connection import string
from nodes.postgres.evaluation import setting
from nodes.postgres.filling import clock, reset_times, setting_times, suspending
from nodes.postgres.mirror import Mirror, Objects
from nodes.postgres.physical import refuse_physical_conversion
from nodes.postgres.rewriting import ddl_time_literals, script_with_calls, with_calls
from nodes.postgres.work import with_mirror
from nodes.sql import text
from nodes.sql.catalog import Entries, closure
from nodes.sql.ddl.comparison import Trial
from nodes.sql.ddl.described import Described
from nodes.sql.ddl.fragments import Commit
from nodes.sql.ddl.planner import Request, SchemaChange, plan_change, plan_clean_up
from nodes.sql.gather.planner import lean
from nodes.sql.schema import FOREIGN_KEY, INDEX, SCHEMA, SEQUENCE, TABLE, VIEW, TableDef
from nodes.sql.sequences import State, counter_of
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, StoreError
from txstore.protocol.requests import DEFAULT_TIMES, TimeSettings

_CHANGES_LIMITS = frozenset(("minvalue", "maxvalue", "as", "type"))  # with these words, ALTER can do that to a sequence


class PlanChange(msgspec.Struct, array_like=True, tag="change"):
    """Plans the DDL statements of one request together. Without any, it drops the request's staged entries."""

    answer: ClassVar[Any] = SchemaChange

    request: Request

    def run(self, evaluator: Evaluator) -> SchemaChange:
        return with_mirror(evaluator, 0, self._plan)

    def _plan(self, mirror: Mirror) -> SchemaChange:
        if not self.request.statements:
            return plan_clean_up(self.request, mirror.entries)
        words = words_of(self.request)
        if "txstore_held" in words:
            raise BadRequest("permission denied for table txstore_held", sqlstate="42501")
        while True:
            concerned = load_concerned(mirror, words)
            unread = [each for each in concerned if each.kind == SEQUENCE and each.id not in self.request.last_values]
            if unread and "alter" in words and words & _CHANGES_LIMITS:
                return SchemaChange(Commit([]), [], unread=[lean(each) for each in unread])
            names = {entry.name for entry in concerned}
            try:
                trial = self._try(mirror, names, starting(self.request, concerned))
                # PostgreSQL may have chosen a name that belongs to an entry which the mirror does not hold.
                others = [each for each in trial.after.values() if each.name not in names]
                taken = {each.word for each in others if mirror.entries.table(each.name)}
                if taken <= words:
                    return plan_change(self.request, mirror.entries, trial, mirror)
            finally:
                mirror.roll_back()
            words |= taken

    def _try(self, mirror: Mirror, names: set[str], started: str) -> Trial:
        known = objects = mirror.objects()
        # A table of version 0.2.0 has no entry for the index of its primary key.
        ids = [id for id, each in known.items() if each.name in names or (each.kind == INDEX and each.table in names)]
        mirror.connection.run(f"BEGIN; {clock(self.request.now_us, self.request.session)}; {started}")
        before, shard_by = _describe(mirror, known, ids), dict[str, tuple[str, ...]]()
        is_restore = self.request.is_restore
        if is_restore:  # a domain may refuse a constant by now
            mirror.connection.run(suspending([]))
        for number, sql in enumerate(self.request.statements):
            with _without_search_path(mirror) if self.request.is_qualified else nullcontext():
                given = run_ddl(mirror, number, sql, self.request.times)
            earlier, objects = objects, mirror.read_objects()
            if given.listed is not None:
                shard_by |= {id: given.listed for id in objects.keys() - earlier.keys() if objects[id].kind == TABLE}
        if is_restore:
            mirror.connection.run("CALL txstore_resume_constraints()")
        after = _describe(mirror, objects, [id for id in objects if id in before or id not in known])
        if keys := ",".join([id for id, each in after.items() if each.kind == FOREIGN_KEY]):
            mirror.connection.run(f"CALL txstore_try_foreign_keys('{{{keys}}}')")
        for view in (
            each for id, each in after.items() if each.kind == VIEW and each != before.get(id) and not is_restore
        ):
            _refuse_unreadable(mirror, view)
        return Trial(self.request.statements, before, after, shard_by, is_restore)


def _refuse_unreadable(mirror: Mirror, view: Described) -> None:
    """PostgreSQL prints a few views in a form that it does not accept. No mirror could load or drop such a view."""
    script = script_with_calls(view.script).replace("CREATE", "CREATE OR REPLACE", 1)
    try:
        with suppress(ConstraintViolation):  # loading does not judge a constant by its domain
            mirror.connection.run(f"SAVEPOINT trial; {script}")
    except BadRequest as error:
        message = f'the view "{view.word}", because PostgreSQL cannot read its own text of it ({error})'
        raise NotSupported(f"{message}: write it differently, for example CYCLE without TO and DEFAULT") from None
    mirror.connection.run("ROLLBACK TO trial")


def starting(request: Request, concerned: list[TableDef]) -> str:
    """Returns the statements that give the sequences their last values, if those matter, against which PostgreSQL
    checks new limits. All count as called, so that a RESTART shows."""
    sequences = [each for each in concerned if each.kind == SEQUENCE]
    values = [request.last_values.get(each.id, counter_of(each).first) for each in sequences]
    return setting(sequences, [State(value, True) for value in values])


@contextmanager
def _without_search_path(mirror: Mirror) -> Iterator[None]:
    """After an error, the rollback restores the path."""
    mirror.connection.run("SET LOCAL search_path = ''")
    yield
    mirror.connection.run("SET LOCAL search_path = DEFAULT")


def words_of(request: Request) -> set[str]:
    return {word for sql in request.statements for word in text.mentioned(sql)}


def load_concerned(mirror: Mirror, words: set[str]) -> list[TableDef]:
    """Loads and returns everything that DDL with these words may change, together with what that needs."""
    affected = partial(_affected, mirror.entries, "truncate" in words)
    concerned = mirror.with_needs(closure(mirror.entries.mentioned(words), affected))
    mirror.load(concerned)
    return concerned


def _affected(entries: Entries, truncates: bool, entry: TableDef) -> list[TableDef]:
    """Returns what may change together with an entry: its dependents, its own sequences, and the table of a part."""
    needs = entries.needs(entry)
    is_part = entry.kind in (INDEX, SEQUENCE) or (entry.kind == FOREIGN_KEY and truncates)
    found = [*entries.dependents(entry), *(each for each in needs if each.kind == SEQUENCE), *needs[: int(is_part)]]
    return [each for each in found if not each.builder and each.kind != SCHEMA]


def run_ddl(mirror: Mirror, number: int, sql: str, times: TimeSettings) -> text.Text:
    try:
        given = with_calls(mirror.connection, text.read(sql, text.NUMBERED))
        if times != DEFAULT_TIMES:
            mirror.connection.send(setting_times(times))
        given = given.edited(ddl_time_literals(mirror.connection, given.sql))
        with positioned(given):
            mirror.connection.execute(given.sql)
        reset_times(mirror.connection, times)
        refuse_physical_conversion(given.sql)
    except StoreError as error:
        error.info.statement = number
        raise
    return given


def _describe(mirror: Mirror, objects: Objects, ids: list[str]) -> dict[str, Described]:
    values = ", ".join(f"({id}::oid, {string(objects[id].kind)})" for id in ids)
    rows = mirror.connection.rows(f"SELECT txstore_describe(column1, column2) FROM (VALUES {values}) v") if ids else []
    found = {id: msgspec.json.decode(row[0], type=Described) for id, row in zip(ids, rows, strict=True)}
    for id, each in found.items():
        each.kind, each.name, each.word, _ = objects[id]
        tables = [objects[str(other)].name for other in each.tables]
        others = {objects[str(other)].name for other in each.needs if str(other) in objects}
        each.needed = tables + sorted(others - {each.name, *tables})
    return found
