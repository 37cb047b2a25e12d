"""Celery's worker and beat use this broker, consumer and scheduler."""
