"""Stores the state of each replica in a SQLite file. Start reading at engine.py."""
