"""Alerts: what the checks have found, who is notified of it, and the same rules for Prometheus."""
