"""Anonymous callers open many connections to the web server and never finish their requests."""

from __future__ import annotations

from tests.e2e.noisy_neighbor.attack import ANONYMOUS, attack
from tests.e2e.noisy_neighbor.attacker import Attacker

MAX_CONNECTIONS = 25  # connections of one attacker


def partial_request(method: str, path: str, kind: str = "application/x-www-form-urlencoded") -> bytes:
    """Returns a request that announces a body of 1,000 bytes and contains two."""
    cookie = f"Cookie: csrftoken={'a' * 32}\r\n"
    return (
        f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{cookie}Content-Type: {kind}\r\nContent-Length: 1000\r\n\r\nx="
    ).encode()


@attack(ANONYMOUS, concurrency=1)
def slow_headers(attacker: Attacker) -> None:
    """Sends its headers byte by byte and never ends them."""
    attacker.hold(attacker.plan.web, b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Slow: ", MAX_CONNECTIONS, b"a")


@attack(ANONYMOUS, concurrency=1)
def slow_logins(attacker: Attacker) -> None:
    """Sends the beginning of a log-in form, and then a byte now and then."""
    attacker.hold(attacker.plan.web, partial_request("POST", "/admin/login/"), MAX_CONNECTIONS, b"a")


@attack(ANONYMOUS, concurrency=1)
def slow_bodies(attacker: Attacker) -> None:
    """Sends the beginning of a transaction without a token."""
    attacker.hold(
        attacker.plan.web, partial_request("POST", "/api/v1/transactions", "application/json"), MAX_CONNECTIONS
    )


@attack(ANONYMOUS, concurrency=1)
def slow_health_bodies(attacker: Attacker) -> None:
    """Asks for /healthz and /readyz with a body that never comes."""
    path = attacker.random.choice(["/healthz", "/readyz"])
    attacker.hold(attacker.plan.web, partial_request(attacker.random.choice(["GET", "POST"]), path), MAX_CONNECTIONS)


@attack(ANONYMOUS, concurrency=1)
def chunks_without_end(attacker: Attacker) -> None:
    """Sends an endless body in chunks of one byte."""
    first = (
        partial_request("POST", "/admin/login/").partition(b"Content-Length")[0] + b"Transfer-Encoding: chunked\r\n\r\n"
    )
    attacker.hold(attacker.plan.web, first, MAX_CONNECTIONS, b"1\r\na\r\n")


@attack(ANONYMOUS, concurrency=1)
def idle_connections(attacker: Attacker) -> None:
    """Opens a hundred connections and says nothing."""
    attacker.hold(attacker.plan.web, b"", 100)


@attack(ANONYMOUS, concurrency=1)
def half_tls(attacker: Attacker) -> None:
    """Begins a TLS handshake with the web server, or sends it random bytes."""
    hello = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
    attacker.hold(attacker.plan.web, attacker.random.choice([hello, attacker.random.randbytes(300)]), MAX_CONNECTIONS)
