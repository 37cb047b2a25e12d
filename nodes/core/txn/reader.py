"""A replica reads its own store at a timestamp, and sends the rows to the gateway.

The leader reads when snapshots.py allows it. Any replica may read at a timestamp that is *closed* as of a slot that it
has applied, because the log up to that slot contains every commit at or below the timestamp. Reads by keys are tried
at once on the event loop, so they do not queue behind a long read. A helper process runs all others.

*Invariants*: a read uses the table definition that was valid at its timestamp. A read with another definition, or below
the horizon (`SnapshotTooOld`), is refused, and is never answered with rows missing.
See docs/architecture/5-shard-transactions.md.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from nodes.core.engine import StoreBlocked
from nodes.core.host import GATEWAY, Host
from nodes.core.txn.evaluated import QUICK_MS, may_be_quick
from nodes.core.txn.messages import BEHIND, FAILED, STALE, SnapshotRead, SnapshotRefused, SnapshotRows
from nodes.core.txn.shard_state import ShardState
from nodes.core.work import ReadRows
from nodes.sql.patience import TakesLong
from txstore.errors import SnapshotTooOld, StoreError


class Reader:
    """Each replica has one instance, whether or not it leads."""

    def __init__(self, state: ShardState, host: Host) -> None:
        self.state = state
        self.host = host
        self._working: dict[tuple[int, int], tuple[ReadRows, Callable[[], None]]] = {}  # by (gateway, number)

    def read_closed(self, message: SnapshotRead) -> None:
        """Reads at a timestamp that is closed as of `message.slot`."""
        if self.state.applied < message.slot:
            self.refuse(message, BEHIND)
        else:
            self.read(message)

    def read(self, message: SnapshotRead) -> None:
        is_quick = may_be_quick(message.fragments)
        try:
            self.state.write_for(message.fragments) if is_quick else self.state.flush()
        except StoreBlocked as error:
            self._answer(message, None, error)
            return
        engine = self.state.engine
        for fragment in message.fragments:
            for table, version in (*fragment.tables, *fragment.also):
                try:
                    is_right = engine.check_version(table, version, message.ts)
                except SnapshotTooOld as error:
                    self._answer(message, None, error)
                    return
                if not is_right:
                    known = engine.table(table)
                    self.refuse(message, STALE, version=0 if known is None else known.version)
                    return

        work = ReadRows(message.fragments, message.ts)
        if is_quick:
            try:
                self._answer(message, work.run(engine, QUICK_MS), None)
                return
            except StoreError as error:
                self._answer(message, None, error)
                return
            except TakesLong:
                pass
        key = (message.gateway, message.number)
        if key in self._working and self._working[key][0] == work:
            return  # the gateway repeats its message every second, so a longer read would never end if it began again
        self.give_up(*key)

        def then(rows: msgspec.Raw, error: StoreError | None) -> None:
            del self._working[key]
            self._answer(message, rows, error)

        self._working[key] = work, self.host.work(work, message.user, message.timeout_ms, then)

    def give_up(self, gateway: int, number: int) -> None:
        """Cancels a read that nobody waits for."""
        if (working := self._working.pop((gateway, number), None)) is not None:
            working[1]()

    def _answer(self, message: SnapshotRead, rows: msgspec.Raw | None, error: StoreError | None) -> None:
        if rows is not None and message.slot and not self._is_file_current():
            self.refuse(message, BEHIND)
            return
        answer: SnapshotRows | SnapshotRefused
        if rows is not None:
            answer = SnapshotRows(message.number, self.host.group, rows)
        else:
            assert error is not None, "an answer needs rows or an error"
            answer = SnapshotRefused(message.number, self.host.group, FAILED, error=error.info)
        self.host.send(message.gateway, GATEWAY, answer)

    def _is_file_current(self) -> bool:
        """Raises ReplicaStopped if the file has fallen back to an older state, which a follower would otherwise notice
        only when it writes. Returns False if the file cannot be checked."""
        if self.host.store is not self.state.engine:  # a copy has replaced it while a helper was reading
            return False
        try:
            self.state.engine.check_applied()
        except StoreBlocked:
            return False
        return True

    def refuse(self, message: SnapshotRead, cause: int, version: int = 0) -> None:
        refusal = SnapshotRefused(message.number, self.host.group, cause, leader=self.host.leader, version=version)
        self.host.send(message.gateway, GATEWAY, refusal)
