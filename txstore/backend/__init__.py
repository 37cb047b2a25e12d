"""Tells `distributed_atomic` that a database is the store: `"ENGINE": "txstore.backend"` (docs/how-to/django.md)."""
