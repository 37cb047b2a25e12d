"""Keeps the registry of services, and probes their instances (docs/how-to/locks.md#finding-services)."""
