"""Tests transactions, their isolation and their conflicts."""
