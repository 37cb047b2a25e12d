"""Orders the nodes that a call tries: round robin, with recently failed nodes last.

A node that failed or fell silent is *suspect* until it answers again. Every SUSPECT_S, one call tries it first to see
whether it is back. Replies recommend a gateway, which then comes first unless it is suspect. If that gateway reports
that it is overloaded, the client returns to round robin for SPREAD_S. A client that has a *local* node
puts that first instead, so that the failure of another host leaves no call of it unanswered.

*Invariant*: a call's candidates contain each node once.
"""

from __future__ import annotations

import itertools
import threading

from txstore.client.environment import ClientEnvironment

SUSPECT_S = 1.0
SPREAD_S = 1.0
ANY = -1  # no node in particular


class Candidates:
    """Lists the nodes that one call may still try. It is false when none is left."""

    __slots__ = ("_healthy", "_suspects")

    def __init__(self, healthy: list[int], suspects: list[int]) -> None:
        self._healthy, self._suspects = healthy, suspects

    def __bool__(self) -> bool:
        return bool(self._healthy or self._suspects)

    def next(self) -> list[int]:
        """Returns the healthy nodes, best first, or else the suspects. The caller removes each node that it tries."""
        return self._healthy or self._suspects


class LoadBalancer:
    """Tracks the nodes 0 to `count` - 1, and is thread-safe."""

    def __init__(self, count: int, env: ClientEnvironment, local: int = ANY) -> None:
        self._local = local
        self._now = env.now
        self._count = count
        self._round_robin = itertools.count(int(env.random() * count))
        self._lock = threading.Lock()
        self._probe_at = [0.0] * count  # 0 means that the node is not suspect
        self._preferred = ANY
        self._spread_until = 0.0

    def gateways(self) -> Candidates:
        """Returns the candidates, with the recommended gateway first."""
        return self.candidates(self._preferred if self._local == ANY else self._local)

    def on_gateway_hint(self, sender: int, node: int) -> None:
        """Records that the node `sender` recommends `node` as the gateway."""
        if node == self._preferred:
            return
        if node != ANY:
            if self._now() >= self._spread_until:
                self._preferred = node
        elif sender == self._preferred:
            self._preferred, self._spread_until = ANY, self._now() + SPREAD_S

    def candidates(self, first: int = ANY) -> Candidates:
        """Returns all nodes, beginning with `first` unless it is suspect."""
        return self._starting_at(next(self._round_robin), self._local if first == ANY else first)

    def in_order(self) -> Candidates:
        """Returns all nodes in a fixed order, with the suspects last."""
        return self._starting_at(0, ANY)

    def _starting_at(self, start: int, first: int) -> Candidates:
        now = self._now()
        healthy: list[int] = []
        suspects: list[int] = []
        with self._lock:
            for node in ((start + step) % self._count for step in range(self._count)):
                if not self._probe_at[node]:
                    healthy.append(node)
                elif self._probe_at[node] > now:
                    suspects.append(node)
                else:
                    self._probe_at[node] = now + SUSPECT_S
                    healthy.insert(0, node)
        if first in healthy:
            healthy.remove(first)
            healthy.insert(0, first)
        return Candidates(healthy, suspects)

    def suspect(self, node: int) -> None:
        self._probe_at[node] = self._now() + SUSPECT_S

    def clear(self, node: int) -> None:
        self._probe_at[node] = 0.0

    def is_suspect(self, node: int) -> bool:
        return self._probe_at[node] > 0.0
