"""Keeps the addresses that a client knows, and follows the lists of nodes that come with replies (decision 028).

The nodes' addresses may be useless to a client behind a tunnel or outside of their containers. So it adopts them only
once it has reached a node at exactly the address that is listed for that node.

*Invariants*: an address keeps its index for ever. An older list never replaces a newer one of the same cluster.
"""

from __future__ import annotations

from collections.abc import Sequence

from txstore.client.environment import Address
from txstore.protocol.messages import NodeList


class NodeDirectory:
    """`serving` has the indexes of the addresses that should get new work. `spare` has the other addresses that the
    application gave, which are the last resort. Readers need no lock, but callers of `update` do."""

    def __init__(self, seeds: Sequence[Address], discovers: bool) -> None:
        self.addresses = list(seeds)
        self.index_of: dict[int, int] = {}  # by node number
        self.serving = list(range(len(seeds)))
        self.spare: list[int] = []
        self.seeds = range(len(seeds))
        self._discovers = discovers
        self._adopts_addresses = False
        self._cluster_id = b""
        self._slot = -1

    @property
    def has_list(self) -> bool:
        return self._slot >= 0

    def update(self, nodes: NodeList, sender: int, cluster_id: bytes) -> None:
        """Takes the list that came from the address with the index `sender`."""
        if cluster_id == self._cluster_id and nodes.slot < self._slot:
            return
        self._cluster_id = cluster_id
        self._slot = nodes.slot
        self._adopts_addresses |= self._discovers and self.addresses[sender] in nodes.addresses.values()
        if self._adopts_addresses:
            known = {self._index(node, address) for node, address in nodes.addresses.items()}
        else:
            known = set(self.seeds)
        self.serving = sorted(known.difference(map(self.index_of.get, nodes.leaving)) or known)
        self.spare = [index for index in self.seeds if index not in self.serving]

    def _index(self, node: int, address: Address) -> int:
        """A given address at which the client has met the node goes before the listed one."""
        if self.index_of.get(node) not in self.seeds:
            if address not in self.addresses:
                self.addresses.append(address)
            self.index_of[node] = self.addresses.index(address)
        return self.index_of[node]
