"""Anonymous callers attack the nodes' ports, which only serve clients that prove the cluster's secret."""

from __future__ import annotations

from tests.e2e.noisy_neighbor.attack import ANONYMOUS, attack
from tests.e2e.noisy_neighbor.attacker import Attacker
from txstore.protocol.frames import MAX_HANDSHAKE_BYTES, WIRE_VERSION, encode_frame
from txstore.protocol.handshake import CLIENT, Handshake, PeerInfo


@attack(ANONYMOUS, concurrency=1)
def silent_at_nodes(attacker: Attacker) -> None:
    """Opens a hundred connections to nodes and says nothing."""
    attacker.hold(attacker.random.choice(attacker.plan.nodes), b"", 100)


@attack(ANONYMOUS, concurrency=1)
def half_frames_at_nodes(attacker: Attacker) -> None:
    """Announces a frame and sends it byte by byte."""
    attacker.hold(
        attacker.random.choice(attacker.plan.nodes), MAX_HANDSHAKE_BYTES.to_bytes(4, "big") + b"\x96", 50, b"\x01"
    )


@attack(ANONYMOUS, concurrency=1)
def garbage_at_nodes(attacker: Attacker) -> None:
    """Sends random bytes, random frames and HTTP."""
    noise = attacker.random.randbytes(300)
    first = attacker.random.choice([noise, encode_frame(noise), b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n", b"\xff" * 100])
    attacker.hold(attacker.random.choice(attacker.plan.nodes), first, 50)


@attack(ANONYMOUS, concurrency=1)
def handshakes_at_nodes(attacker: Attacker) -> None:
    """Begins the handshake properly and never proves the secret."""
    hello = PeerInfo(WIRE_VERSION, CLIENT, 0, b"", b"", attacker.random.randbytes(32))
    [body] = Handshake(b"no secret", hello, is_dialler=True).begin()
    attacker.hold(attacker.random.choice(attacker.plan.nodes), encode_frame(body), 50)
