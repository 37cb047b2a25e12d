"""Measures locks and notifications beside etcd and ZooKeeper (`make coordination`, docs/explanation/benchmarks.md)."""
