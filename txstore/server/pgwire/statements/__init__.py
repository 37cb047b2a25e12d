"""Runs what the nodes cannot: the commands and views that concern a session."""
