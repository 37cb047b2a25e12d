"""Evaluates common gathered statements on the event loop, without a worker process or PostgreSQL."""
