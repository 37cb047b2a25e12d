"""Tests health checks, metrics, traces and the self-check."""
