"""Decides what a client may do and see: its role, whose transactions it may use, and what a cursor hides."""
