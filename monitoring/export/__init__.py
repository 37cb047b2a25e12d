"""Generates the files for Prometheus, Alertmanager and Grafana from the definitions of metrics and checks."""
