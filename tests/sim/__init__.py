"""The deterministic simulator. It wraps methods, so it needs the uncompiled nodes.

See docs/architecture/testing.md#simulator.
"""

from nodes import compiled

compiled.use_sources()
