"""Checks that abusive clients do not slow other users down."""
