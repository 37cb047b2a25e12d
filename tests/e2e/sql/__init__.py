"""Tests the SQL server on a real cluster, by feature."""
