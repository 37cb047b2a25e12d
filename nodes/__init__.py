"""The store consists of identical node processes that hold sharded, replicated data. It never imports Django."""

from nodes.compiled import search_path

__path__ = search_path(__path__)
