"""Tests transactions, their isolation and their outcomes."""
