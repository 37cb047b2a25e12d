"""Runs Django's own backend for PostgreSQL on the store."""
