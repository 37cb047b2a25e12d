"""Has PostgreSQL apply a schema change to one page of existing rows, which it thereby converts, checks and indexes."""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres import filling
from nodes.postgres.damage import report_damage
from nodes.postgres.definitions import load_concerned, run_ddl, starting, words_of
from nodes.postgres.evaluation import Evaluated, counters, encoded_steps, setting
from nodes.postgres.mirror import Mirror
from nodes.postgres.work import with_mirror
from nodes.sql.ddl.passes import Pass
from nodes.sql.ddl.planner import Request
from nodes.sql.gather import changes, rows
from nodes.sql.gather.changes import Changed
from nodes.sql.gather.reads import Asker
from nodes.sql.gather.rows import Packed, Row
from nodes.sql.schema import DOMAIN, IMMEDIATE, TYPE, Index, TableDef
from nodes.sql.sequences import State
from txstore.errors import BadRequest, NotSupported, TooLarge


class Convert(msgspec.Struct, array_like=True, tag="convert"):
    """Returns the steps that write a page to the new table and the new indexes, and the checks of new foreign keys.
    `seed` makes hidden keys, and `counters` has the states of the pass's sequences.

    The engine does not enforce every unique index. So the answer says which rows of the new table are `concerned`, and
    another run compares the page with these `rivals`.
    """

    answer: ClassVar[Any] = Evaluated

    request: Request
    over: Pass
    packed: Packed
    counters: list[State]
    seed: bytes
    rivals: Packed = []

    def run(self, evaluator: Evaluator) -> Evaluated:
        return with_mirror(evaluator, 0, self._convert)

    def _convert(self, mirror: Mirror) -> Evaluated:
        over, source = self.over, self.over.source
        current = mirror.entries.table(source.name)
        if current is None or (current.id, current.version) != (source.id, source.version):
            return Evaluated(is_stale=True)
        stored = rows.unpack(source, self.packed)
        mirror.load(named := filling.named_in(mirror.entries, source, stored))
        try:
            self._fill_and_change(mirror, stored)
            with filling.refusing_virtual_errors([over.target]):
                (result,) = mirror.connection.run(filling.selection(over.target, over.indexes))
            taken = counters(mirror, over.sequences) if over.sequences else []
            self._refuse_older_sequences(mirror)
            filling.refuse_unreadable(mirror.connection, over.target)
            if self.rivals:
                self._fill_rivals(mirror)
        finally:
            mirror.roll_back({source.sql_name: len(stored)})
            mirror.roll_back()
        found = filling.found_in(result, over.target, over.indexes, set())
        filling.refuse_new_names(mirror.entries, over.target, [each.row for each in found], named)
        if over.target.has_hidden_key and over.copies:
            filling.number(over.target, found, self.seed)
        elif over.target.has_hidden_key and over.indexes:
            filling.identify(over.target, found, stored)
        written = self._written(found, taken)
        written.is_converted = over.copies and not filling.is_same(over.target, found, stored)
        return written

    def _fill_and_change(self, mirror: Mirror, stored: list[Row]) -> None:
        over, connection = self.over, mirror.connection
        started = starting(self.request, load_concerned(mirror, words_of(self.request)))
        clock = filling.clock(self.request.now_us, self.request.session)
        connection.run(f"BEGIN; {started}; CALL txstore_distrust(); {clock}")
        older_rules = self._older_rules(mirror)
        if over.names is None:
            script, data = filling.filling(over.source, stored)
            try:
                connection.run(f"{filling.suspending([over.source])}; {script}; {filling.resuming()}", [data])
            except (BadRequest, TooLarge):
                report_damage(mirror, over.source, stored)
                raise
        for number, sql in enumerate(self.request.statements):
            run_ddl(mirror, number, sql, self.request.times)
        times = filling.setting_times(self.request.times)  # for new CHECKs, and the defaults of new columns
        connection.run(f"{times}; CALL txstore_validate('{older_rules}')")
        if over.names is not None:
            settings = setting(over.sequences, self.counters)
            table = over.source if over.copies else over.target
            added = [column.older_value for column in table.columns[len(over.source.columns) :]]
            script, data = filling.filling(table, [row + added for row in stored], over.target.sql_name, over.names)
            suspending = f"CALL txstore_suspend('{older_rules}')"
            connection.run("; ".join(["CALL txstore_disarm()", suspending, settings, script]), [data])
        filling.reset_times(connection, self.request.times)

    def _older_rules(self, mirror: Mirror) -> str:
        """Returns the rules that the rows have passed before. A domain that the change names may be new to them."""
        named = [each for each in mirror.entries.mentioned(words_of(self.request)) if each.kind in (TYPE, DOMAIN)]
        spared = [each for each in mirror.with_needs(named) if each.kind == DOMAIN]
        return mirror.connection.rows(f"SELECT {filling.rules([self.over.source], spared)}")[0][0]

    def _fill_rivals(self, mirror: Mirror) -> None:
        """Only the unique indexes judge these rows."""
        target = self.over.target
        script, data = filling.filling(target, rows.unpack(target, self.rivals))
        others = f"SELECT unnest({filling.rules([target])}) EXCEPT SELECT indexrelid FROM pg_index WHERE indisunique"
        ((ids,),) = mirror.connection.rows(f"SELECT ARRAY({others})")
        prelude = f"CALL txstore_disarm(); CALL txstore_suspend('{ids}'); SET CONSTRAINTS ALL IMMEDIATE"
        mirror.connection.run(f"{prelude}; {script}", [data])

    def _refuse_older_sequences(self, mirror: Mirror) -> None:
        """The mirror does not know which values an existing sequence has given out."""
        used = "SELECT seqrelid::regclass FROM pg_sequence WHERE txstore_last_value(seqrelid) IS NOT NULL"
        for (name,) in mirror.connection.rows(used):
            if all(name != each.sql_name for each in self.over.sequences):
                raise NotSupported(f"filling a column from the existing sequence {name}: add it, and then use UPDATE")

    def _written(self, found: list[filling.Found], taken: list[State | None]) -> Evaluated:
        over, asker = self.over, Asker(0, self.request.shards)
        new_rows = Changed(over.target, added=[each.row for each in found])
        entries = [each.entries(over.target, over.indexes) for each in found]
        changed = [new_rows] if over.copies else []
        for at, index in enumerate(over.indexes):
            own = [entry for each in entries if (entry := each[at]) is not None]
            changed.append(Changed(index, [] if over.copies else own, own))  # a writer may have added the entry already
        checks = [check for template in over.checks for check in changes.new_children(template, new_rows)]
        concerned = [changes.with_same_keys(asker, over.target, each) for each in changed if _is_compared(each.table)]
        return Evaluated(steps=encoded_steps(asker, changed), concerned=concerned, checks=checks, counters=taken)


def _is_compared(entry: TableDef) -> bool:
    index = entry.detail
    return isinstance(index, Index) and index.is_unique and (index.timing != IMMEDIATE or not index.is_exact)
