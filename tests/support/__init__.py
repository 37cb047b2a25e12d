"""Helpers that several folders of tests, or the benchmarks, share."""
