"""Sends commit attempts, reads and RPCs to the groups, and forwards calls to other gateways."""
