"""A coordinator group's leader looks up and fences idempotency keys. state.py applies the entries.

A client may give a request an *idempotency key*, so that it commits at most once. The commit *takes* the key. A client
that has lost its answer can *fence* the key: unless the key is taken already, nothing can commit under it afterwards.

    gateway ── KeyStatusRequest ─> read index ─> KeyStatusResponse
    gateway ── KeyStatusRequest(fence) ─> read index ─> oracle value ─> FenceKey in the log ─> KeyStatusResponse

*Invariants*: every answer follows a read index that began after the request, or the entry that made the answer true.
Each fence is timestamped with a fresh oracle timestamp when it is proposed. Fencing a key again renews the timestamp,
because the new caller relies on the fence from then on. See docs/architecture/transactions.md#retries.
"""

from __future__ import annotations

from nodes.core.host import GATEWAY, Host
from nodes.core.txn.coordinator.state import CoordinatorState
from nodes.core.txn.entries import FenceKey, encode
from nodes.core.txn.messages import KeyRecord, KeyStatusRequest, KeyStatusResponse


class IdempotencyKeys:
    """Answers the requests about idempotency keys on a coordinator group's leader. Each leadership has its own
    instance.
    """

    def __init__(self, state: CoordinatorState, host: Host) -> None:
        self._state = state
        self._host = host
        self._fences: dict[bytes, list[KeyStatusRequest]] = {}  # the requests that wait for a FenceKey entry
        self._pending_keys: dict[bytes, bytes] = {}  # maps an id to its key while the id is being decided
        self._has_stepped_down = False

    def end(self) -> None:
        """Ends the leadership, so that later callbacks from the log and the oracle lead to a refusal."""
        self._has_stepped_down = True

    # -- commits

    def on_decide(self, txn: bytes, key: bytes) -> None:
        """Remembers the key under which `txn` asks to commit, until `on_answered`. An abort's record lacks the key, but
        `owner_of_key` needs it.
        """
        self._pending_keys[txn] = key

    def owner_of_key(self, txn: bytes) -> KeyRecord | None:
        """Returns the record that already owns the key of the aborted `txn`, or None if it has no key or the key is
        free.
        """
        key = self._pending_keys.get(txn)
        return self._state.key(key) if key is not None else None

    def on_answered(self, txn: bytes) -> None:
        self._pending_keys.pop(txn, None)

    # -- requests

    def on_request(self, message: KeyStatusRequest) -> None:
        """Answers with the key's record after a read index. Fences the key first, if that is asked for and possible."""

        def callback(confirmed: bool) -> None:
            if not confirmed or self._has_stepped_down:
                refuse_key(self._host, message)
            elif message.fence and self._may_fence(message):
                self._fence(message)
            else:
                self._respond(message)

        self._host.read_index(callback)

    def _may_fence(self, message: KeyStatusRequest) -> bool:
        """A key can be fenced unless it is taken, or a commit after `message.since` may have been forgotten."""
        existing = self._state.key(message.key)
        return (existing is None or not existing.txn) and not self._state.is_below_watermark(message.since)

    def _fence(self, message: KeyStatusRequest) -> None:
        def propose(created_ts: int) -> None:
            if self._has_stepped_down:
                refuse_key(self._host, message)
            else:
                self._fences.setdefault(message.key, []).append(message)
                self._host.propose(encode(FenceKey(message.key, created_ts, message.since)))

        self._host.timestamp(propose)

    def on_fenced(self, entry: FenceKey) -> None:
        """Answers the requests that waited for this fence.

        If the watermark has passed the fence's timestamp meanwhile, the fence has expired at once, so it proposes
        another.
        """
        for message in self._fences.pop(entry.key, ()):
            if self._state.key(entry.key) is None and self._may_fence(message):
                self._fence(message)
            else:
                self._respond(message)

    def _respond(self, message: KeyStatusRequest) -> None:
        response = KeyStatusResponse(
            message.request_id, self._state.key(message.key), self._state.watermarks.outcome_horizon
        )
        self._host.send(message.gateway, GATEWAY, response)


def refuse_key(host: Host, message: KeyStatusRequest) -> None:
    """Answers that this replica does not lead the key's commit group."""
    host.send(
        message.gateway, GATEWAY, KeyStatusResponse(message.request_id, None, 0, is_leader=False, leader=host.leader)
    )
