"""Fixtures that run the monitoring pages against a cluster with scripted answers."""

from __future__ import annotations

from tests.support.fake_admin import cluster

__all__ = ["cluster"]
