"""Runs the health checks, records their results, and derives one verdict from them."""
