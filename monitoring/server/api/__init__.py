"""The REST API. `endpoints/` has one file for each resource, and `base.py` explains how to write an endpoint."""
