"""Runs a session's statements in the store, keeps its transaction block, and fetches the rows."""
