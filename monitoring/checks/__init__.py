"""Defines the health checks: their rules, states and schedule."""
