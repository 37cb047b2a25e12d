"""Defines the values and messages that clients and nodes exchange, and their framing. It never imports Django."""
