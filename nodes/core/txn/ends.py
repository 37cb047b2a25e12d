"""A shard's leader delays the EndTxn entries of prepared transactions, to batch them with other entries.

Only transactions that need its locks or rows wait for an EndTxn, and on its own it costs as much as a prepare. So while
another entry is expected, the two share one message and one sync. An EndTxn is proposed at once if no entry is expected
or something waits for it, and otherwise at the next tick at the latest.

*Invariant*: a leader may safely lose the delayed entries. The home resends a commit until it is acknowledged, and the
next leader asks about every prepared transaction (recovery.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from nodes.core.host import Host
from nodes.core.txn.entries import EndTxn, encode
from nodes.core.txn.shard_state import ShardState
from nodes.core.txn.states import APPENDED, ASKING, LOCKING, Active

_BRING_ENTRIES = (LOCKING, ASKING, APPENDED)  # most transactions in these states soon cause an entry


class Ends:
    """Each leadership has its own instance. `active` holds the running transactions that are not prepared yet."""

    def __init__(self, state: ShardState, host: Host, active: Mapping[bytes, Active]) -> None:
        self._state = state
        self._host = host
        self._active = active
        self._unapplied: set[bytes] = set()  # ids whose outcome is known but not applied yet
        self._waiting: list[EndTxn] = []  # not proposed yet

    def add(self, txn: bytes, commit: bool, commit_ts: int, is_awaited: bool) -> None:
        """Queues the outcome of a prepared transaction. Ignores duplicates."""
        if txn in self._unapplied:
            return
        self._unapplied.add(txn)
        self._waiting.append(EndTxn(txn, commit, commit_ts))
        if is_awaited:
            self.propose()
        else:
            self.propose_if_idle()

    def propose_if_idle(self) -> None:
        """Proposes the delayed entries, unless another entry is expected."""
        if self._waiting and not self._is_entry_to_come():
            self.propose()

    def on_applied(self, txn: bytes) -> None:
        self._unapplied.discard(txn)

    def propose(self, *entries: bytes) -> None:
        """Proposes all delayed entries now, followed by `entries`."""
        waiting, self._waiting = self._waiting, []
        for data in (*map(encode, waiting), *entries):
            self._host.propose(data)

    def _is_entry_to_come(self) -> bool:
        if len(self._state.prepared) > len(self._unapplied):
            return True
        return any(each.state in _BRING_ENTRIES for each in self._active.values())
