"""Anonymous callers attack the nodes' ports, which only serve clients with a certificate of the cluster."""

from __future__ import annotations

from tests.e2e.noisy_neighbor.attack import ANONYMOUS, attack
from tests.e2e.noisy_neighbor.attacker import Attacker
from tests.support.certificates import SECRET, bundle
from txstore.protocol.frames import encode_frame
from txstore.protocol.tls import TlsSession


@attack(ANONYMOUS, concurrency=1)
def silent_at_nodes(attacker: Attacker) -> None:
    """Opens a hundred connections to nodes and says nothing."""
    attacker.hold(attacker.random.choice(attacker.plan.nodes), b"", 100)


@attack(ANONYMOUS, concurrency=1)
def half_frames_at_nodes(attacker: Attacker) -> None:
    """Announces a TLS record and sends it byte by byte."""
    attacker.hold(attacker.random.choice(attacker.plan.nodes), b"\x16\x03\x01\x04\0", 50, b"\x01")


@attack(ANONYMOUS, concurrency=1)
def garbage_at_nodes(attacker: Attacker) -> None:
    """Sends random bytes, random frames and HTTP."""
    noise = attacker.random.randbytes(300)
    first = attacker.random.choice([noise, encode_frame(noise), b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n", b"\xff" * 100])
    attacker.hold(attacker.random.choice(attacker.plan.nodes), first, 50)


@attack(ANONYMOUS, concurrency=1)
def handshakes_at_nodes(attacker: Attacker) -> None:
    """Begins the handshake properly and never shows a certificate."""
    tls = TlsSession(bundle(SECRET).dialling)
    tls.decrypt(b"")
    attacker.hold(attacker.random.choice(attacker.plan.nodes), tls.output(), 50)
