"""Tests moves from a running PostgreSQL. `python -m tests.e2e.moving` is `make move`."""
