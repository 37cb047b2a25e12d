"""Runs workloads on a live cluster, and checks that their history is strictly serializable."""
