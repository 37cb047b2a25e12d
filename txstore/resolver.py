"""Looks up host names for clients and nodes, in threads that nothing waits for.

A lookup cannot be cancelled, and may take many seconds for the name of a stopped container. In an event loop's own
threads, it would hold up the lookups of other hosts, and the end of the process.

*Invariant*: at most one lookup runs for a name, however often its callers give up and ask again.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress

_running: dict[str, Future[list[str]]] = {}  # the lookups under way, by host name
os.register_at_fork(after_in_child=_running.clear)


def resolve(host: str) -> Future[list[str]]:
    """Returns a future for the IP addresses of a host, which are [] if it has none now. The caller limits its wait."""
    answer: Future[list[str]] = Future()
    answer.set_running_or_notify_cancel()  # so a caller that gives up cannot cancel it for the others
    # An IP address needs no lookup.
    with suppress(ValueError):
        answer.set_result([str(ipaddress.ip_address(host))])
        return answer
    if (earlier := _running.setdefault(host, answer)) is not answer:
        return earlier
    try:
        threading.Thread(target=_look_up, args=(host,), name=f"look up {host}", daemon=True).start()
    except PythonFinalizationError:  # the program is ending, so the caller's own thread does the lookup
        _look_up(host)
    except RuntimeError:  # the process may start no further thread
        _running.pop(host).set_result([])
    return answer


def _look_up(host: str) -> None:
    """Asks the system for the host's addresses, and completes the host's future even if that fails."""
    addresses: list[str] = []
    try:
        with suppress(OSError, ValueError):
            entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            addresses = [str(socket_address[0]) for *_, socket_address in entries]
    finally:
        _running.pop(host).set_result(addresses)
