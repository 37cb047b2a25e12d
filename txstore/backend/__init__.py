"""Extends Django's PostgreSQL backend for the store: `"ENGINE": "txstore.backend"` (docs/how-to/django.md)."""
