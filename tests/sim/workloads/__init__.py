"""Generates the clients' requests of a simulated run."""
