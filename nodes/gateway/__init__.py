"""The gateway takes a client's request from its arrival to its reply. Start reading in one_shot.py."""
