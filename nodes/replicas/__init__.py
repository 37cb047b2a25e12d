"""The replicas of a node, and the driver that carries out what their state machines decide."""
