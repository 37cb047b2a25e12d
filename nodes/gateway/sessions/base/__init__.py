"""Holds what all parts of a session use: its task, its user's limits, its link to the SQL server, and its bytes."""
