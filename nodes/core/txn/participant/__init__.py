"""A shard's leader locks, evaluates and votes, and its replicas apply the outcome. Start with state_machine.py."""
