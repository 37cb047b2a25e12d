"""Keeps the registry of services, and probes their instances (docs/services.md)."""
