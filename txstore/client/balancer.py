"""Orders the nodes that a call tries (docs/architecture/servers.md#client).

The *gateway* is the node that takes a request and runs its statements. It is chosen by the first rule that applies:

1. A *local* node, if the application has named any. The failure of another host then leaves no call unanswered.
2. The *preferred* node, which replies recommend. If it withdraws its recommendation, the client ignores others for
  SPREAD_S.
3. The *home* node of the client or the session, which knows its plans and its latest schema changes. A session stays
  there. Other calls overflow to the nodes with the fewest running calls, BATCH_CALLS at a time.

Rules 2 and 3 apply only to one-shot requests, once a reply has brought the list of nodes. Other calls go round robin.
So do stale reads, retries after *unavailable*, and the begin of an interactive transaction, which stays at that node.

A node that failed or fell silent is *suspect*, and comes last until it answers again. Every SUSPECT_S, one call may try
it to see whether it is back. For AVOID_S it is nobody's home, and neither is a node that has answered *unavailable*,
unless that would exclude more than half of the nodes. A discovered address that has never answered is tried ever less
often, because a firewall may hide it for good.

*Invariant*: a call's candidates contain each node at most once, and each address that the application gave.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Sequence

from txstore.client.discovery import NodeDirectory
from txstore.client.environment import ClientEnvironment

SUSPECT_S = 1.0
MAX_SUSPECT_S = 600.0
SPREAD_S = 1.0
AVOID_S = 15.0
BATCH_CALLS = 4  # calls at one gateway share its frames and wake-ups
ANY = -1  # no node in particular


class Candidates:
    """Lists the nodes that one call may still try. It is false when none is left."""

    __slots__ = ("_healthy", "_suspects")

    def __init__(self, healthy: list[int], suspects: list[int]) -> None:
        self._healthy = healthy
        self._suspects = suspects

    def __bool__(self) -> bool:
        return bool(self._healthy or self._suspects)

    def next(self) -> list[int]:
        """Returns the healthy nodes, best first, or else the suspects. The caller removes each node that it tries."""
        return self._healthy or self._suspects


class LoadBalancer:
    """Chooses the nodes for each call of one client, and remembers which have failed. It is thread-safe.

    It names nodes by their indexes in the directory. `running` returns the number of calls at a node.
    """

    def __init__(
        self, directory: NodeDirectory, env: ClientEnvironment, local: Sequence[int], running: Callable[[int], int]
    ) -> None:
        self._directory = directory
        self._local = local
        self._running = running
        self._now = env.now
        self._home = env.random()  # the home's position in a list of nodes, as a fraction of its length
        self._round_robin = itertools.count(int(self._home * len(directory.serving)))
        self._lock = threading.Lock()
        self._probe_at: dict[int, float] = {}  # the suspects, with the time at which a call may try each again
        self._reachable = set(directory.seeds)  # the application's addresses, and all that have ever answered
        self._first_failed_at: dict[int, float] = {}  # for the addresses that are not in `_reachable`
        self._avoid_until: dict[int, float] = {}  # oldest first
        self._preferred = ANY
        self._is_searching = True  # the client lacks the list of nodes, or has not met the recommended one
        self._spread_until = 0.0

    def gateways(self, session: int = 0) -> Candidates:
        """Returns the candidates for a one-shot request. Sessions are numbered from 1."""
        serving = self._directory.serving
        if local := self._serving_local():
            return self.candidates(self._choose(local, session))
        if self._preferred in serving:
            return self.candidates(self._preferred)
        return self.candidates(ANY if self._is_searching else self._choose(serving, session))

    def _serving_local(self) -> list[int]:
        return [node for node in self._local if node in self._directory.serving]

    def _choose(self, nodes: list[int], session: int) -> int:
        """Returns the gateway among `nodes` for a session, or for a call without a session (0)."""
        now = self._now()
        lap, home = divmod(int(self._home * len(nodes)) + session, len(nodes))
        ring = nodes[home:] + nodes[:home]
        usable = [node for node in ring if self._avoid_until.get(node, 0.0) <= now] or ring
        if not session:
            # Of several equally busy nodes, `min` returns the first, so calls fill the home before they overflow.
            return min(usable, key=lambda node: self._running(node) // BATCH_CALLS)
        # Sessions with the same home differ in `lap`, so they spread over the other nodes while their home is avoided.
        return ring[0] if ring[0] in usable else usable[lap % len(usable)]

    def on_gateway_hint(self, sender: int, number: int) -> None:
        """Records that the node at the index `sender` recommends a gateway. `number` is that node's number in the
        cluster, not an index, or 0 for no recommendation.
        """
        node = self._directory.index_of.get(number, ANY)
        self._is_searching = not self._directory.has_list or (number != 0 and node == ANY)
        if node == self._preferred:
            return
        if node != ANY:
            if self._now() >= self._spread_until:
                self._preferred = node
        elif sender == self._preferred or self.is_suspect(self._preferred):
            # The preferred node has withdrawn its recommendation, or has failed.
            self._preferred = ANY
            self._spread_until = self._now() + SPREAD_S

    def candidates(self, first: int = ANY) -> Candidates:
        """Returns all nodes in round-robin order, with `first` in front unless it is suspect. `first` may be a node
        that is leaving the cluster. Without it, a local node comes first.
        """
        turn = next(self._round_robin)
        if first == ANY and (local := self._serving_local()):
            first = local[turn % len(local)]
        return self._starting_at(turn, first)

    def in_order(self) -> Candidates:
        """Returns all nodes in a fixed order, with the suspects last."""
        return self._starting_at(0, ANY)

    def _starting_at(self, turn: int, first: int) -> Candidates:
        """Returns the serving nodes, rotated by `turn`, with `first` in front. The suspects and the spare addresses
        come last.
        """
        serving = self._directory.serving
        start = turn % len(serving)
        nodes = serving[start:] + serving[:start]
        if first != ANY:
            nodes = [first, *[node for node in nodes if node != first]]
        spare = [node for node in self._directory.spare if node not in nodes]
        if not self._probe_at:
            return Candidates(nodes, spare)
        now = self._now()
        with self._lock:
            suspects = [node for node in nodes if node in self._probe_at]
            # A suspect that is due for another try goes to the front, unless the call wants another node first.
            probes = [node for node in suspects if first in (ANY, node) and self._probe_at[node] <= now]
            self._probe_at.update(dict.fromkeys(probes, now + SUSPECT_S))
        healthy = [node for node in nodes if node not in suspects]
        return Candidates(probes + healthy, [node for node in suspects if node not in probes] + spare)

    def avoid(self, node: int) -> None:
        """Keeps the node from being a home for AVOID_S.

        At most half of the nodes are avoided, because a shard without a leader makes all of them answer *unavailable*.
        """
        with self._lock:
            self._avoid_until.pop(node, None)
            self._avoid_until[node] = self._now() + AVOID_S
            while len(self._avoid_until) > len(self._directory.serving) // 2:
                del self._avoid_until[next(iter(self._avoid_until))]

    def suspect(self, node: int) -> None:
        """Marks a node that has failed or fallen silent, and sets the time of its next try."""
        self.avoid(node)
        now = self._now()
        # An address that has never answered waits for as long as it has been failing, which doubles each pause.
        failing_s = 0.0 if node in self._reachable else now - self._first_failed_at.setdefault(node, now)
        self._probe_at[node] = now + min(max(SUSPECT_S, failing_s), MAX_SUSPECT_S)

    def clear(self, node: int) -> None:
        """Records that the node has answered, so that it is not suspect."""
        with self._lock:
            self._probe_at.pop(node, None)
            self._reachable.add(node)

    def is_suspect(self, node: int) -> bool:
        return node in self._probe_at
