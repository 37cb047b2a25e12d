"""Keeps the addresses that a client knows, and follows the lists of nodes that come with replies.

The nodes' addresses may be useless to a client behind a tunnel or outside of their containers. So it adopts them only
once it has got a list through an address that is itself in that list, which shows that such addresses work from here.

*Invariants*: an address keeps its index for ever. An older list never replaces a newer one of the same cluster.
See docs/architecture/servers.md#client.
"""

from __future__ import annotations

from collections.abc import Sequence

from txstore.client.environment import Address
from txstore.protocol.messages import NodeList


class NodeDirectory:
    """Lists the addresses that a client knows. The pool and the balancer name each by its index in `addresses`.

    `seeds` has the indexes of the addresses that the application gave. `serving` has those that should get new work,
    and `spare` has the other seeds, which are the last resort. Readers need no lock, but callers of `update` do.
    """

    def __init__(self, seeds: Sequence[Address], discovers: bool) -> None:
        self.addresses = list(seeds)
        self.index_of: dict[int, int] = {}  # by node number
        self.serving = list(range(len(seeds)))
        self.spare: list[int] = []
        self.seeds = range(len(seeds))
        self._discovers = discovers
        self._adopts_addresses = False
        self._cluster_id = b""
        self._slot = -1  # the version of the newest list, which is a slot in the log of `s0`; -1 before any

    @property
    def has_list(self) -> bool:
        return self._slot >= 0

    def update(self, nodes: NodeList, sender: int, cluster_id: bytes) -> None:
        """Takes the list that came from the address with the index `sender`."""
        # The slots of different clusters cannot be compared, so the list of another cluster is always taken.
        if cluster_id == self._cluster_id and nodes.slot < self._slot:
            return
        self._cluster_id = cluster_id
        self._slot = nodes.slot
        self._adopts_addresses |= self._discovers and self.addresses[sender] in nodes.addresses.values()
        if self._adopts_addresses:
            listed = {self._index(node, address) for node, address in nodes.addresses.items()}
        else:
            listed = set(self.seeds)
        # Leaving nodes get no new work, unless no others are left.
        self.serving = sorted(listed.difference(map(self.index_of.get, nodes.leaving)) or listed)
        self.spare = [index for index in self.seeds if index not in self.serving]

    def _index(self, node: int, address: Address) -> int:
        """Returns the index at which to reach a listed node, and adds its address if that is new.

        A seed at which the client has met the node takes precedence over the listed address.
        """
        if self.index_of.get(node) not in self.seeds:
            if address not in self.addresses:
                self.addresses.append(address)
            self.index_of[node] = self.addresses.index(address)
        return self.index_of[node]
