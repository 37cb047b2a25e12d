"""Measures locks and notifications beside etcd and ZooKeeper (`make coordination`, docs/benchmarks.md)."""
