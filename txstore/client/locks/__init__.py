"""Builds named locks, leases and elections from transactions on one table (docs/architecture/16-locks.md)."""
