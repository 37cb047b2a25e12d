"""Tests a cluster whose nodes, disks, clocks and members fail or change."""
