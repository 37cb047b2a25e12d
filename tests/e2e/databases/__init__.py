"""Tests transactions over PostgreSQL databases."""
