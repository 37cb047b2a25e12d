"""Injects faults into real processes under load. docs/how-to/development.md lists these programs."""
