"""Runs workloads that are derived from TPC-C and TPC-H. They check results, and are no audited benchmarks."""
