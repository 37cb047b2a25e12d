"""Anonymous callers open many connections to the web server and never finish their requests."""

from __future__ import annotations

from tests.e2e.harm.attack import STRANGER, attack
from tests.e2e.harm.attacker import Attacker

MOST = 25  # connections of one attacker


def half(method: str, path: str, kind: str = "application/x-www-form-urlencoded") -> bytes:
    """Returns a request that announces a body of 1,000 bytes and contains two."""
    cookie = f"Cookie: csrftoken={'a' * 32}\r\n"
    return (
        f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{cookie}Content-Type: {kind}\r\nContent-Length: 1000\r\n\r\nx="
    ).encode()


@attack(STRANGER, hands=1)
def slow_headers(me: Attacker) -> None:
    """Sends its headers byte by byte and never ends them."""
    me.hold(me.orders.web, b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Slow: ", MOST, b"a")


@attack(STRANGER, hands=1)
def slow_log_ins(me: Attacker) -> None:
    """Sends the beginning of a log-in form, and then a byte now and then."""
    me.hold(me.orders.web, half("POST", "/admin/login/"), MOST, b"a")


@attack(STRANGER, hands=1)
def slow_bodies(me: Attacker) -> None:
    """Sends the beginning of a transaction without a token."""
    me.hold(me.orders.web, half("POST", "/api/v1/transactions", "application/json"), MOST)


@attack(STRANGER, hands=1)
def slow_health_bodies(me: Attacker) -> None:
    """Asks for /healthz and /readyz with a body that never comes."""
    path = me.random.choice(["/healthz", "/readyz"])
    me.hold(me.orders.web, half(me.random.choice(["GET", "POST"]), path), MOST)


@attack(STRANGER, hands=1)
def chunks_without_end(me: Attacker) -> None:
    """Sends an endless body in chunks of one byte."""
    first = half("POST", "/admin/login/").partition(b"Content-Length")[0] + b"Transfer-Encoding: chunked\r\n\r\n"
    me.hold(me.orders.web, first, MOST, b"1\r\na\r\n")


@attack(STRANGER, hands=1)
def idle_connections(me: Attacker) -> None:
    """Opens a hundred connections and says nothing."""
    me.hold(me.orders.web, b"", 100)


@attack(STRANGER, hands=1)
def half_tls(me: Attacker) -> None:
    """Begins a TLS handshake with the web server, or sends it random bytes."""
    hello = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
    me.hold(me.orders.web, me.random.choice([hello, me.random.randbytes(300)]), MOST)
