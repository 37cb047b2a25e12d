"""Injects faults into real processes under load. `make help` lists these programs."""
