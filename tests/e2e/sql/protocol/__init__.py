"""Tests connections, messages, settings and cursors."""
