"""Holds all that a move does in the PostgreSQL that it comes from, which is called the *source* throughout."""
