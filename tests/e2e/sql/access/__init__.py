"""Tests log-ins, roles and privileges."""
