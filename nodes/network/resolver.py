"""Looks up the host names of peers, each in a thread that nothing waits for.

A lookup cannot be cancelled, and may take many seconds for the name of a stopped container. In the event loop's own
threads, it would hold up the lookups of other peers, and the end of the process.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress


async def resolve(host: str) -> list[str]:
    """Returns the IP addresses of a host, or [] if it has none now. The caller limits the time."""
    with suppress(ValueError):
        return [str(ipaddress.ip_address(host))]
    answer: Future[list[str]] = Future()
    try:
        threading.Thread(target=_look_up, args=(host, answer), name="resolver", daemon=True).start()
    except RuntimeError:  # the process may start no further thread
        return []
    return await asyncio.wrap_future(answer)


def _look_up(host: str, answer: Future[list[str]]) -> None:
    if not answer.set_running_or_notify_cancel():
        return
    addresses: list[str] = []
    with suppress(OSError, ValueError):
        addresses = [str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    answer.set_result(addresses)
