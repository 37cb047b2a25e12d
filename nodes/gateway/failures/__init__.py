"""Decides what follows a failure: the statement runs again, or the client gets an error."""
