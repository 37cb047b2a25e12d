"""Planted protocol bugs. Each patch removes one rule, and the simulator must notice within SEEDS seeds."""
