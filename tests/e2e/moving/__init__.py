"""Tests backups, feeds, files, named locks and the examples of the docs."""
