"""Implements Raft, which replicates the shards. Start with messages.py."""
