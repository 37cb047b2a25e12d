"""Tests how the benchmarks compute their figures."""
