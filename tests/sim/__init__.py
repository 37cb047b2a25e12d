"""The deterministic simulator (docs/architecture/9-tests.md). It wraps methods, so it needs the uncompiled nodes."""

from nodes import compiled

compiled.use_sources()
