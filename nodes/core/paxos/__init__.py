"""Implements Multi-Paxos, which replicates the coordinator groups. Start with messages.py."""
