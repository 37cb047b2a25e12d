"""Counts what a gateway's statements do, for the admin and the statistics views. Start reading in collector.py."""
