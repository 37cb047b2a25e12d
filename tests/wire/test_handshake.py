"""The handshake admits a peer in the role of the credential that it proves, and reveals nothing to anybody else."""

from __future__ import annotations

from itertools import product
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from txstore.errors import AuthenticationFailed
from txstore.protocol.credentials import CLIENT, NODE, OPERATOR, Secrets
from txstore.protocol.frames import WIRE_VERSION, FrameError
from txstore.protocol.handshake import (
    Greeting,
    Handshake,
    HandshakeRefused,
    Introduction,
    PeerInfo,
    Proof,
    encode_refusal,
)

ROLES = (NODE, CLIENT, OPERATOR)
SECRETS = {role: f"the secret of a {role}".encode() for role in ROLES}
CLUSTER = b"cluster 1"
encode = msgspec.msgpack.encode


def hello(node: int, nonce: int, **changes: Any) -> PeerInfo:
    fields = {"format": WIRE_VERSION, "role": NODE, "node": node, "cluster": CLUSTER, "incarnation": b"i%d" % node}
    return PeerInfo(**{**fields, "nonce": bytes([nonce]) * 32, **changes})


def dialler(role: str = NODE, secret: bytes = b"", **changes: Any) -> Handshake:
    info = hello(1, 1, **changes) if role == NODE else PeerInfo(WIRE_VERSION, role, 0, b"", b"", b"\1" * 32)
    return Handshake(secret or SECRETS[role], info, is_dialler=True)


def acceptor(secrets: Secrets = SECRETS, nonce: int = 2, **changes: Any) -> Handshake:
    return Handshake(secrets, hello(2, nonce, **changes), is_dialler=False)


def run(one: Handshake, other: Handshake) -> list[bytes]:
    """Passes messages between the two ends until neither sends any more, and returns all of them."""
    sent, pending = [], [(other, body) for body in one.begin()]
    while pending:
        to, body = pending.pop(0)
        sent.append(body)
        pending += [(one if to is other else other, answer) for answer in to.receive(body)]
    return sent


@pytest.mark.parametrize("role", ROLES)
def test_two_ends_with_one_credential_know_each_other_afterwards(role: str) -> None:
    one, other = dialler(role), acceptor()
    sent = run(one, other)
    assert one.is_done
    assert other.is_done
    assert one.peer == hello(2, 2)
    assert other.peer == (hello(1, 1) if role == NODE else PeerInfo(WIRE_VERSION, role, 0, b"", b"", b"\1" * 32))
    assert one.secret == other.secret == SECRETS[role]
    assert not [secret for secret in SECRETS.values() if secret in b"".join(sent)]


@pytest.mark.parametrize(("wanted", "has"), [pair for pair in product(ROLES, ROLES) if pair[0] != pair[1]])
def test_a_credential_of_another_role_is_refused_by_an_authenticated_acceptor(wanted: str, has: str) -> None:
    one, other = dialler(wanted, SECRETS[has]), acceptor()
    (answer,) = other.receive(one.begin()[0])
    (proof,) = one.receive(answer)
    introduction, refusal = other.receive(proof)
    assert not other.is_done
    assert other.wrong_role == f"this is the credential of {has}s, not of {wanted}s"
    own_introduction = one.receive(introduction)
    assert one.is_done  # the dialler has authenticated the end that refuses it
    with pytest.raises(AuthenticationFailed):
        other.receive(own_introduction[0] if own_introduction else proof)
    assert not other.is_done
    assert msgspec.msgpack.decode(refusal) == [3, other.wrong_role, False]


def test_the_acceptor_sends_an_unauthenticated_peer_only_a_nonce() -> None:
    one, other = dialler(CLIENT, b"a guess"), acceptor()
    (answer,) = other.receive(one.begin()[0])
    assert answer == encode(Greeting(NODE, b"\2" * 32))
    (proof,) = one.receive(answer)
    with pytest.raises(AuthenticationFailed, match=r"^no credential of this cluster was proved$"):
        other.receive(proof)
    assert not other.is_done


def test_the_dialler_refuses_an_acceptor_without_the_credential_and_reveals_nothing() -> None:
    one = dialler()
    (proof,) = one.receive(encode(Greeting(NODE, b"\2" * 32)))
    sent = one.begin()[0] + proof
    assert CLUSTER not in sent
    assert b"i1" not in sent
    with pytest.raises(AuthenticationFailed, match="the two ends have different ones"):
        one.receive(encode(Introduction(b"", bytes(32))))
    assert not one.is_done


@pytest.mark.parametrize(
    ("ours", "theirs", "common"),
    [
        (b"new\nold", b"old", b"old"),
        (b"old", b"new\nold", b"old"),
        (b"new\nold", b"new\nold", b"new"),
        (b"new", b"new\nold", b"new"),
        (b"new\nold\n", b"newest\r\n\nnew\n", b"new"),
    ],
)
@pytest.mark.parametrize("role", ROLES)
def test_one_secret_in_common_is_enough(role: str, ours: bytes, theirs: bytes, common: bytes) -> None:
    one, other = dialler(role, ours), acceptor({**SECRETS, role: theirs})
    run(one, other)
    assert one.is_done
    assert one.secret == other.secret == common


def test_a_retired_secret_is_refused() -> None:
    with pytest.raises(AuthenticationFailed):
        run(dialler(CLIENT, b"old"), acceptor({**SECRETS, CLIENT: b"new"}))


def test_a_replayed_proof_is_refused_because_the_nonce_is_new() -> None:
    greeting, _, proof, *_ = run(dialler(), acceptor())
    again = acceptor(nonce=3)
    again.receive(greeting)
    with pytest.raises(AuthenticationFailed):
        again.receive(proof)


def test_a_proof_for_one_role_is_invalid_for_another() -> None:
    """A man in the middle tries to pass a client off as a node."""
    one, other = dialler(CLIENT), acceptor(dict.fromkeys(ROLES, SECRETS[CLIENT]))
    (answer,) = other.receive(encode(Greeting(NODE, b"\1" * 32)))
    (proof,) = one.receive(answer)
    with pytest.raises(AuthenticationFailed):
        other.receive(proof)


def test_the_identity_of_a_node_cannot_be_changed_in_transit() -> None:
    one, other = dialler(), acceptor()
    (answer,) = other.receive(one.begin()[0])
    (introduction,) = other.receive(one.receive(answer)[0])
    (message,) = one.receive(introduction)
    with pytest.raises(AuthenticationFailed):
        other.receive(message.replace(b"i1", b"i3"))


def test_a_reflected_greeting_is_refused() -> None:
    other = acceptor()
    (message,) = other.receive(dialler().begin()[0])
    reflector = acceptor()
    with pytest.raises(FrameError, match="nonce"):
        reflector.receive(message)


def test_a_reflected_proof_or_introduction_is_refused() -> None:
    one, other = dialler(), acceptor()
    (answer,) = other.receive(one.begin()[0])
    (own_proof,) = one.receive(answer)
    (introduction,) = other.receive(own_proof)
    with pytest.raises(AuthenticationFailed):
        other.receive(introduction)
    with pytest.raises(FrameError):
        one.receive(own_proof)
    assert not one.is_done
    assert not other.is_done


def test_two_handshakes_with_one_node_cannot_be_played_against_each_other() -> None:
    """An attacker lets n1 dial it, and replies with the answers that n1 gives as the acceptor of a second handshake."""
    dialling, accepting = dialler(), Handshake(SECRETS, hello(1, 7), is_dialler=False)
    (answer,) = accepting.receive(encode(Greeting(NODE, b"\5" * 32)))
    (proof,) = dialling.receive(answer)
    with pytest.raises(AuthenticationFailed):
        accepting.receive(proof)


def test_a_format_mismatch_is_reported_after_authentication() -> None:
    with pytest.raises(AuthenticationFailed, match=f"speaks format 9, this one {WIRE_VERSION}"):
        run(dialler(CLIENT), acceptor(format=9))
    with pytest.raises(AuthenticationFailed, match=f"speaks format 9, this one {WIRE_VERSION}"):
        run(dialler(format=9), acceptor(format=WIRE_VERSION))


def test_another_cluster_is_refused() -> None:
    with pytest.raises(AuthenticationFailed, match="another cluster"):
        run(dialler(cluster=b"cluster 2"), acceptor())


@pytest.mark.parametrize("side", [dialler, acceptor])
def test_a_bootstrapping_node_without_a_cluster_id_is_admitted(side: Any) -> None:
    one = dialler(cluster=b"") if side is dialler else dialler()
    other = acceptor(cluster=b"") if side is acceptor else acceptor()
    run(one, other)
    assert one.is_done
    assert other.is_done


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"GET / HTTP/1.1",
        encode(Proof([bytes(32)])),
        encode(Greeting(NODE, b"short")),
        encode(Greeting("king", b"\1" * 32)),
        encode([1, 4, "client", 0, b"", b"", b"\1" * 32]),  # the greeting of an older version
    ],
)
def test_a_handshake_that_does_not_begin_with_a_good_greeting_is_refused(body: bytes) -> None:
    with pytest.raises(FrameError) as refusal:
        acceptor().receive(body)
    assert str(WIRE_VERSION) not in str(refusal.value)


def test_a_client_cannot_be_dialled() -> None:
    with pytest.raises(FrameError, match="only nodes"):
        dialler().receive(encode(Greeting(CLIENT, b"\2" * 32)))


def test_only_a_proof_is_accepted_after_the_greeting() -> None:
    other = acceptor()
    other.receive(dialler().begin()[0])
    with pytest.raises(FrameError, match="comes a proof"):
        other.receive(dialler().begin()[0])


@pytest.mark.parametrize("steps", [0, 1])
def test_the_reason_for_a_refusal_is_reported(steps: int) -> None:
    one = dialler()
    for body in [encode(Greeting(NODE, b"\2" * 32))][:steps]:
        one.receive(body)
    with pytest.raises(AuthenticationFailed, match="refused: n1 is not welcome"):
        one.receive(encode_refusal("n1 is not welcome"))
    assert encode(HandshakeRefused("reason")) == encode_refusal("reason")


@pytest.mark.parametrize("secrets", [b"", b"\n \n", {}])
def test_an_empty_secret_is_refused(secrets: Any) -> None:
    with pytest.raises(ValueError):
        Handshake(secrets, hello(1, 1), is_dialler=True)


@given(st.lists(st.binary(max_size=80), max_size=3))
def test_random_bodies_never_finish_a_handshake(bodies: list[bytes]) -> None:
    other = acceptor()
    for body in bodies:
        with pytest.raises((FrameError, AuthenticationFailed)):
            other.receive(body)
    assert not other.is_done
