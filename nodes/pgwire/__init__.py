"""Reads and writes PostgreSQL's protocol, without any I/O. Sessions, workers and the SQL server share this."""
