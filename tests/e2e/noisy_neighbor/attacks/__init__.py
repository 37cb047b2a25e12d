"""Defines the attacks, grouped by their target."""
