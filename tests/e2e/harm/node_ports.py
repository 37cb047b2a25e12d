"""Anonymous callers attack the nodes' ports, which only serve clients that prove the cluster's secret."""

from __future__ import annotations

from tests.e2e.harm.attack import STRANGER, attack
from tests.e2e.harm.attacker import Attacker
from txstore.protocol.frames import FORMAT, MAX_HANDSHAKE_BYTES, encode_frame
from txstore.protocol.handshake import CLIENT, Handshake, Hello


@attack(STRANGER, hands=1)
def silent_at_nodes(me: Attacker) -> None:
    """Opens a hundred connections to nodes and says nothing."""
    me.hold(me.random.choice(me.orders.nodes), b"", 100)


@attack(STRANGER, hands=1)
def half_frames_at_nodes(me: Attacker) -> None:
    """Announces a frame and sends it byte by byte."""
    me.hold(me.random.choice(me.orders.nodes), MAX_HANDSHAKE_BYTES.to_bytes(4, "big") + b"\x96", 50, b"\x01")


@attack(STRANGER, hands=1)
def garbage_at_nodes(me: Attacker) -> None:
    """Sends random bytes, random frames and HTTP."""
    noise = me.random.randbytes(300)
    first = me.random.choice([noise, encode_frame(noise), b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n", b"\xff" * 100])
    me.hold(me.random.choice(me.orders.nodes), first, 50)


@attack(STRANGER, hands=1)
def greetings_at_nodes(me: Attacker) -> None:
    """Begins the handshake properly and never proves the secret."""
    hello = Hello(FORMAT, CLIENT, 0, b"", b"", me.random.randbytes(32))
    [body] = Handshake(b"no secret", hello, is_dialler=True).begin()
    me.hold(me.random.choice(me.orders.nodes), encode_frame(body), 50)
