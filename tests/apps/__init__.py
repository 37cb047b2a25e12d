"""Runs applications that were written for PostgreSQL, on the store and on PostgreSQL (`make apps`)."""
