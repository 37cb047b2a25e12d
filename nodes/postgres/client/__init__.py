"""Connects a worker process to the embedded PostgreSQL, and limits what a statement may use there."""
