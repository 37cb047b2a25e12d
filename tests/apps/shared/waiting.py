"""Waits for figures that a server publishes with a delay."""

import time

TIMEOUT_S = 30


def eventually(probe):
    """Returns the first true result of `probe`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := probe()):
        assert time.monotonic() < deadline, "the awaited state has not come"
        time.sleep(0.2)
    return result
