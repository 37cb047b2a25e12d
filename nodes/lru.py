"""A cache that is bounded by the memory of its entries."""

from __future__ import annotations

from collections import OrderedDict


class LruCache[K, V]:
    """Keeps values while their sizes add up to at most `max_bytes`, and evicts the least recently used."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.used_bytes = 0
        self._entries: OrderedDict[K, tuple[V, int]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: K) -> V | None:
        entry = self._entries.get(key)
        if entry is None:
            return None
        self._entries.move_to_end(key)
        return entry[0]

    def put(self, key: K, value: V, size: int) -> None:
        """Replaces the value under this key. `size` is the memory of both in bytes."""
        self.pop(key)
        self._entries[key] = value, size
        self.used_bytes += size
        while self.used_bytes > self.max_bytes:
            self.pop_oldest()

    def pop(self, key: K) -> V | None:
        """Removes the value under this key, and returns it or None."""
        if key not in self._entries:
            return None
        value, size = self._entries.pop(key)
        self.used_bytes -= size
        return value

    def pop_oldest(self) -> V:
        """Removes the least recently used value, and returns it."""
        value, size = self._entries.popitem(last=False)[1]
        self.used_bytes -= size
        return value
