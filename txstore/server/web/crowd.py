"""Limits the number of connections, their memory, and the rate at which they are read.

When connections or memory run short, the user or address that has the most loses its longest-idle or largest
connection. Strangers together may have only an eighth of all connections.

An owner that has sent BYTES_A_SECOND is paused until the next second. Strangers share STRANGERS_A_SECOND new
connections and requests, and an address that has used its share is paused too.

*Invariant*: a connection that waits for a response is closed only when memory is short.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Protocol

PHASES = 10
STRANGERS_SHARE = 8
BYTES_A_SECOND = 8 << 20
STRANGERS_A_SECOND, LEAST_SHARE = 400, 4  # each blocks the event loop for half a millisecond (measured)


class Member(Protocol):
    """Describes a connection. Its `owner` is a user or an address."""

    owner: str
    is_known: bool

    @property
    def is_waiting(self) -> bool:
        """Returns whether the connection waits for a response."""

    def bytes_held(self) -> int:
        """Returns the buffered bytes of an incoming request or an unread response."""

    def check(self, now: float) -> None:
        """Enforces the time limits."""

    def pause(self) -> None:
        """Stops reading."""

    def resume(self) -> None:
        """Resumes reading."""

    def end(self) -> None:
        """Closes the connection at once. It calls the crowd's `remove` soon afterwards."""


class Crowd:
    """Tracks all open connections. It allows `most` of them, with `bytes_most` bytes of buffers in total."""

    def __init__(self, most: int, bytes_most: int) -> None:
        self._most = {True: most, False: max(1, most // STRANGERS_SHARE)}  # by `is_known`
        self._count = {True: 0, False: 0}
        self._bytes_most = bytes_most
        self._received: Counter[str] = Counter()  # bytes of this second, by owner
        self._begun: Counter[str] = Counter()  # connections and requests of this second, by the address of a stranger
        self._paused: dict[str, list[Member]] = {}  # by owner
        self._owners: dict[str, dict[Member, None]] = {}  # the longest-idle connection comes first

    def __len__(self) -> int:
        return self._count[True] + self._count[False]

    def add(self, member: Member) -> None:
        self._owners.setdefault(member.owner, {})[member] = None
        self._count[member.is_known] += 1
        if self._count[False] > self._most[False]:
            self._end(self._longest_idle(among_strangers=True) or member)
        elif len(self) > self._most[True]:
            self._end(self._longest_idle(among_strangers=False) or member)

    def remove(self, member: Member) -> None:
        """Removes the member, if it is still there."""
        own = self._owners.get(member.owner, {})
        if member in own:
            del own[member]
            self._count[member.is_known] -= 1
            if not own:
                del self._owners[member.owner]

    def served(self, member: Member, owner: str, is_known: bool) -> None:
        """Marks the member as recently used, and moves it to its owner, who is now known."""
        own = self._owners.get(member.owner, {})
        if member not in own:
            return
        if member.owner == owner:
            del own[member]
            own[member] = None
        else:
            self.remove(member)
            member.owner, member.is_known = owner, is_known
            self.add(member)

    def received(self, member: Member, size: int) -> None:
        """Counts received bytes, and pauses the member if its owner is over the limit."""
        self._received[member.owner] += size
        if self._received[member.owner] > BYTES_A_SECOND:
            self._pause(member)

    def begins(self, member: Member) -> None:
        """Counts a new connection or request, and pauses the member if its owner is over a limit."""
        if self._received[member.owner] > BYTES_A_SECOND:
            self._pause(member)
            return
        if member.is_known:
            return
        self._begun[member.owner] += 1
        if self._begun[member.owner] > max(LEAST_SHARE, STRANGERS_A_SECOND // len(self._begun)):
            self._pause(member)

    def _pause(self, member: Member) -> None:
        member.pause()
        self._paused.setdefault(member.owner, []).append(member)

    def sweep(self, phase: int) -> None:
        """Resets the rates, and enforces the time and memory limits. Call it once a second for each of the PHASES.
        Each owner belongs to one phase, so that the paused connections do not all return in the same instant."""
        now = time.monotonic()
        for owner in {*self._owners, *self._received, *self._begun, *self._paused}:
            if hash(owner) % PHASES == phase:
                del self._received[owner], self._begun[owner]
                for member in self._paused.pop(owner, []):
                    member.resume()
                for member in list(self._owners.get(owner, {})):
                    member.check(now)
        if phase == 0:
            self._free_memory()

    def _longest_idle(self, among_strangers: bool) -> Member | None:
        """Returns the connection to close, or None if all of them wait for responses."""
        groups = [own for own in self._owners.values() if not (among_strangers and next(iter(own)).is_known)]
        for own in sorted(groups, key=len, reverse=True):
            for member in own:
                if not member.is_waiting:
                    return member
        return None

    def _free_memory(self) -> None:
        held = {owner: {member: member.bytes_held() for member in own} for owner, own in self._owners.items()}
        total = sum(sum(own.values()) for own in held.values())
        while total > self._bytes_most:
            own = max(held.values(), key=lambda own: sum(own.values()))
            member = max(own, key=lambda member: own[member])
            total -= own.pop(member)
            self._end(member)

    def _end(self, member: Member) -> None:
        self.remove(member)
        member.end()
