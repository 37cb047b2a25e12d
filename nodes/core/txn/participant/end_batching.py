"""A shard's leader delays the EndTxn entries of prepared transactions, to batch them with other entries.

Only transactions that need its locks or rows wait for an EndTxn, and on its own it costs as much as a prepare. So
while another entry is expected, the two share one message and one sync. An EndTxn is proposed at once if no entry
is expected or something waits for it, and otherwise at the next tick at the latest.

*Invariant*: a leader may safely lose the delayed entries. The commit group resends a commit until it is
acknowledged, and the next leader asks about every prepared transaction (recovery.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from nodes.core.host import Host
from nodes.core.txn.entries import EndTxn, encode
from nodes.core.txn.participant.active_txn import ActiveState, ActiveTxn
from nodes.core.txn.participant.state import ShardState

# Most transactions in these states soon cause an entry.
_ENTRY_EXPECTED = (ActiveState.LOCKING, ActiveState.TIMESTAMPING, ActiveState.APPENDED)


class EndTxnBatcher:
    """Proposes the entries of one leadership. `active` holds the running transactions that are not prepared yet."""

    def __init__(self, state: ShardState, host: Host, active: Mapping[bytes, ActiveTxn]) -> None:
        self._state = state
        self._host = host
        self._active = active
        self.unapplied: set[bytes] = set()  # ids whose outcome is known but not applied yet
        self._waiting: list[EndTxn] = []  # not proposed yet

    def add(self, txn: bytes, commit: bool, commit_ts: int, is_awaited: bool) -> None:
        """Queues a prepared transaction's outcome, and proposes it at once if it `is_awaited`. Ignores duplicates."""
        if txn in self.unapplied:
            return
        self.unapplied.add(txn)
        self._waiting.append(EndTxn(txn, commit, commit_ts))
        if is_awaited:
            self.propose()
        else:
            self.propose_if_idle()

    def propose_if_idle(self) -> None:
        """Proposes the delayed entries, unless another entry is expected."""
        if self._waiting and not self._is_entry_expected():
            self.propose()

    def on_applied(self, txn: bytes) -> None:
        self.unapplied.discard(txn)

    def propose(self, *entries: bytes) -> None:
        """Proposes all delayed EndTxn entries now, followed by `entries`. `Participant` proposes its other entries
        through this, so that the delayed ones go with them.
        """
        waiting = self._waiting
        self._waiting = []
        for data in (*map(encode, waiting), *entries):
            self._host.propose(data)

    def _is_entry_expected(self) -> bool:
        # A prepared transaction without an outcome will soon need its own EndTxn.
        if len(self._state.prepared) > len(self.unapplied):
            return True
        return any(active.state in _ENTRY_EXPECTED for active in self._active.values())
