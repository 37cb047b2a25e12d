"""Measures how the work of the busiest node falls as a cluster grows (docs/explanation/benchmarks.md)."""
