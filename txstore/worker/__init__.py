"""Celery's worker and beat use this broker and this scheduler."""
