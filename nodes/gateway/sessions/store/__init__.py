"""Runs a session's statements in the store. Start reading in runner.py."""
