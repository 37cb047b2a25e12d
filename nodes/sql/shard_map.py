"""Maps hash slots to user shards (docs/architecture/cluster.md#splits).

A cluster begins with shards that divide the slots evenly. A split retires a shard, and gives its slots to two new ones.
Shards are numbered like the nodes of a binary heap, so nobody has to give out numbers. With six initial shards:

    s1 ─┬─ s7 ─┬─ s19        s2 ─┬─ s9         …        s6 ─┬─ s17
        └─ s8  └─ s20            └─ s10                     └─ s18

*Invariants*: a number stands for the same slots for ever. The live shards of any map, however outdated, have each slot
exactly once.
"""

from __future__ import annotations

from functools import lru_cache

import msgspec

from nodes.sql.schema import SHARD_SLOTS


class ShardMap(msgspec.Struct, array_like=True, frozen=True, cache_hash=True):
    """Says which user shards exist, and which slots each one owns. Shards are numbered from 1.

    `initial` counts the shards at the bootstrap, and `retired` has the numbers of those known to have split.
    """

    initial: int
    retired: tuple[int, ...] = ()

    @property
    def live(self) -> tuple[int, ...]:
        """Returns the numbers of the shards that have not split, in the order of their slots."""
        return _live(self)

    @property
    def names(self) -> list[str]:
        """Returns the names of the live shards."""
        return [f"s{shard}" for shard in _live(self)]

    def shard_of(self, slot: int) -> int:
        """Returns the number of the live shard that owns the slot."""
        return _owners(self)[slot]

    def children_of(self, shard: int) -> tuple[int, int]:
        """Returns the numbers of the two shards into which this one splits, the one with the lower slots first."""
        return self.initial + 2 * shard - 1, self.initial + 2 * shard

    def parent_of(self, shard: int) -> int:
        """Returns the number of the shard whose split makes this one, or 0 for an initial shard."""
        return max(0, (shard - self.initial + 1) // 2)

    def slots_of(self, shard: int) -> range:
        """Returns the slots of a shard, even if it is retired or does not exist yet. One with a single slot cannot
        split.
        """
        parent = self.parent_of(shard)
        if not parent:
            # Both divisions round up.
            return range(-(-(shard - 1) * SHARD_SLOTS // self.initial), -(-shard * SHARD_SLOTS // self.initial))
        slots = self.slots_of(parent)
        middle = (slots.start + slots.stop) // 2
        return range(slots.start, middle) if shard == self.children_of(parent)[0] else range(middle, slots.stop)

    def live_within(self, shard: int) -> list[int]:
        """Returns the shard itself, or the live shards that have its slots by now."""
        if shard not in self.retired:
            return [shard]
        return [descendant for child in self.children_of(shard) for descendant in self.live_within(child)]

    def nearest_known(self, shard: int) -> int:
        """Returns the shard itself if it is live or retired, or else its live ancestor."""
        parent = self.parent_of(shard)
        return shard if not parent or parent in self.retired else self.nearest_known(parent)

    def after_split(self, shard: int) -> ShardMap:
        """Returns the map in which this shard and its ancestors are retired. The number 0 changes nothing."""
        if not shard or shard in self.retired:
            return self
        return ShardMap(self.initial, tuple(sorted([*self.after_split(self.parent_of(shard)).retired, shard])))


@lru_cache(maxsize=64)
def _live(shards: ShardMap) -> tuple[int, ...]:
    return tuple([descendant for shard in range(1, shards.initial + 1) for descendant in shards.live_within(shard)])


@lru_cache(maxsize=64)
def _owners(shards: ShardMap) -> list[int]:
    """Returns the number of the live shard for each slot."""
    return [shard for shard in _live(shards) for _ in shards.slots_of(shard)]
