"""Simulates the environment of the nodes: time, network, disks and processes."""
