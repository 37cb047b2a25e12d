"""Tests the embedded PostgreSQL, and the code that prepares and confines it."""
