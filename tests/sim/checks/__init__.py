"""Checks the invariants during a simulated run and at its end."""
