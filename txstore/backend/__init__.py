"""Lets Django's ORM use the store: `"ENGINE": "txstore.backend"` (docs/django.md). It extends PostgreSQL's backend."""
