"""`make demo` runs a bank on the cluster, kills a node under load, and proves that no money was lost."""
