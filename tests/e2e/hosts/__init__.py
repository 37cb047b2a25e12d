"""Tests a cluster on several hosts. `make hosts` runs this package."""
