"""Authenticates both ends of a connection without sending a secret (docs/architecture/2-wire-and-journal.md).

    dialler                                acceptor
       Greeting ---------------------------->          the role that I want to have, my nonce
             <---------------------------- Greeting    my nonce, and nothing else
       Proof ------------------------------->          checked first, so an untrusted client learns nothing
             <------------------------ Introduction    who I am, in which cluster, which format; with my proof
       Introduction ------------------------>          only if the dialler is a node

A proof is an HMAC-SHA256, keyed with a secret, over the prover's side, the bytes of both Greetings, and the contents of
its Introduction. The dialler proves every secret that it has for its role, and the acceptor answers with the one that
they share. During a rotation, each end may have two (`credentials.py`).

A dialler that proves nothing gets only `HandshakeRefused`. One that proves the credential of a different role first
gets a proof, so that it can trust the refusal that follows (`wrong_role`).

*Invariants*: `is_done` is set only after the other end's proof was checked. A proof is bound to one pair of different
nonces, one side and one role, so it cannot be replayed or reflected. A node reveals its number, incarnation, cluster
and format only to an end that has proved a credential.
*Left out*: encryption, and the integrity of later messages; the state machines assume that none is forged. The
transport and the node decide whether a peer's number and incarnation are acceptable.
"""

from __future__ import annotations

import hashlib
import hmac

import msgspec

from txstore.errors import AuthenticationFailed
from txstore.protocol.capabilities import Capabilities
from txstore.protocol.codec import Codec
from txstore.protocol.credentials import CLIENT as CLIENT
from txstore.protocol.credentials import NODE as NODE
from txstore.protocol.credentials import OPERATOR as OPERATOR
from txstore.protocol.credentials import Secrets, parse_secrets
from txstore.protocol.frames import WIRE_VERSION, FrameError

NONCE_BYTES = 32

_DIALLER, _ACCEPTOR = b"txstore dialler", b"txstore acceptor"


class PeerInfo(msgspec.Struct, frozen=True):
    """Describes one end. An empty `cluster` is not known yet, and is not compared. Clients state only their role."""

    format: int
    role: str
    node: int
    cluster: bytes
    incarnation: bytes
    nonce: bytes
    capabilities: Capabilities | None = None  # None: the other end may send any message


class Greeting(msgspec.Struct, array_like=True, frozen=True, tag=1):
    role: str
    nonce: bytes


class Proof(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Proves knowledge of secrets, for this connection only."""

    macs: list[bytes]


class HandshakeRefused(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """The acceptor refuses the connection. With `is_full`, it may accept one later."""

    reason: str
    is_full: bool = False


class Introduction(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """`identity` is an encoded `_Identity`; `mac` covers it."""

    identity: bytes
    mac: bytes


class TooManyConnections(ConnectionError):
    """The other end takes no more connections now."""


class _Identity(msgspec.Struct, array_like=True, frozen=True):
    format: int
    node: int
    cluster: bytes
    incarnation: bytes
    capabilities: Capabilities | None = None


class _FormatHeader(msgspec.Struct, array_like=True, frozen=True):
    """Every format's `_Identity` begins with this field."""

    format: int


class MemberRemoved(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """The acceptor sends this after the handshake if the dialler was removed from the cluster."""


_codec: Codec[Greeting | Proof | HandshakeRefused | Introduction] = Codec(
    Greeting | Proof | HandshakeRefused | Introduction
)
_identity_codec: Codec[_Identity] = Codec(_Identity)
_header_codec: Codec[_FormatHeader] = Codec(_FormatHeader)
_close_codec: Codec[MemberRemoved | HandshakeRefused] = Codec(MemberRemoved | HandshakeRefused)


def encode_refusal(reason: str, is_full: bool = False) -> bytes:
    return _codec.encode(HandshakeRefused(reason, is_full))


def encode_removed() -> bytes:
    return _close_codec.encode(MemberRemoved())


decode_close_reason = _close_codec.decode


def _decode(body: bytes) -> Greeting | Proof | HandshakeRefused | Introduction:
    """Replaces the decoder's error with a fixed text, so that untrusted clients learn nothing about this version."""
    try:
        return _codec.decode(body)
    except FrameError as error:
        raise FrameError("this is not a handshake message of this protocol, or it is from another version") from error


class Handshake:
    """Runs one end of a handshake: it takes and returns frame bodies. After an error, close the connection.

    A dialler passes the `secrets` of its own role, one per line, and an acceptor those of every role that it accepts.
    Trust `peer` only once `is_done`; `secret` is then the shared one. `wrong_role` is set if the other end proved the
    credential of a different role than it asked for, and the last body to send says so.
    """

    __slots__ = (
        "_is_dialler",
        "_local",
        "_secrets",
        "_local_greeting",
        "_peer_greeting",
        "is_done",
        "peer",
        "secret",
        "wrong_role",
    )

    def __init__(self, secrets: bytes | Secrets, local: PeerInfo, is_dialler: bool) -> None:
        by_role = {local.role: secrets} if isinstance(secrets, bytes) else secrets
        self._secrets = [(role, secret) for role, text in by_role.items() for secret in parse_secrets(text)]
        if not self._secrets:
            raise ValueError("a secret must not be empty")
        if len(local.nonce) != NONCE_BYTES:
            raise ValueError(f"a nonce has {NONCE_BYTES} bytes")
        self.is_done = False
        self.peer: PeerInfo | None = None
        self.secret = b""
        self.wrong_role = ""
        self._local = local
        self._is_dialler = is_dialler
        self._local_greeting = _codec.encode(Greeting(local.role, local.nonce))
        self._peer_greeting = b""

    def begin(self) -> list[bytes]:
        """Returns the bodies to send first."""
        return [self._local_greeting] if self._is_dialler else []

    def receive(self, body: bytes) -> list[bytes]:
        """Returns the bodies to send, even if the handshake is now done. Raises FrameError for an unexpected message,
        and TooManyConnections if the other end has no room. Raises AuthenticationFailed for a failed proof, another
        format or cluster, or a refusal."""
        assert not self.is_done, "a finished handshake receives nothing more"
        if self.wrong_role:
            raise AuthenticationFailed(self.wrong_role)
        message = _decode(body)
        if isinstance(message, HandshakeRefused):
            error_type = TooManyConnections if message.is_full else AuthenticationFailed
            raise error_type(f"the other end refused: {message.reason}")
        if self.peer is None:
            return self._on_greeting(message, body)
        if not self._is_dialler and not self.secret:
            return self._on_proof(self.peer, message)
        return self._on_introduction(self.peer, message)

    def _on_greeting(self, greeting: Greeting | Proof | Introduction, body: bytes) -> list[bytes]:
        if not isinstance(greeting, Greeting):
            raise FrameError("a handshake begins with a greeting")
        if greeting.role not in (NODE, CLIENT, OPERATOR):
            raise FrameError("there is no such role")
        if len(greeting.nonce) != NONCE_BYTES or greeting.nonce == self._local.nonce:
            raise FrameError("the nonce has the wrong length, or is a copy of ours")
        if self._is_dialler and greeting.role != NODE:
            raise FrameError("only nodes accept connections")
        self.peer, self._peer_greeting = PeerInfo(WIRE_VERSION, greeting.role, 0, b"", b"", greeting.nonce), body
        if not self._is_dialler:
            return [self._local_greeting]
        return [_codec.encode(Proof([self._mac(secret, True) for _, secret in self._secrets]))]

    def _on_proof(self, peer: PeerInfo, proof: Greeting | Proof | Introduction) -> list[bytes]:
        if not isinstance(proof, Proof):
            raise FrameError("after the greetings comes a proof")
        proved = [each for each in self._secrets if self._verify_proof(proof.macs, each[1])]
        if not proved:
            raise AuthenticationFailed("no credential of this cluster was proved")
        role, self.secret = proved[0]
        introduction = self._introduction()
        if role != peer.role:
            self.wrong_role = f"this is the credential of {role}s, not of {peer.role}s"
            return [introduction, encode_refusal(self.wrong_role)]
        self.is_done = role != NODE
        return [introduction]

    def _on_introduction(self, peer: PeerInfo, message: Greeting | Proof | Introduction) -> list[bytes]:
        if not isinstance(message, Introduction):
            raise FrameError("after the proof comes an introduction")
        candidates = [secret for _, secret in self._secrets] if self._is_dialler else [self.secret]
        proved = [each for each in candidates if self._verify_introduction(each, message)]
        if not proved:
            raise AuthenticationFailed("the other end did not prove the credential: the two ends have different ones")
        identity = self._read(message.identity)
        if identity.cluster and self._local.cluster and identity.cluster != self._local.cluster:
            raise AuthenticationFailed("the other end belongs to another cluster")
        self.secret, self.is_done = proved[0], True
        self.peer = PeerInfo(role=peer.role, nonce=peer.nonce, **msgspec.structs.asdict(identity))
        return [self._introduction()] if self._is_dialler and self._local.role == NODE else []

    def _read(self, body: bytes) -> _Identity:
        peer_format = _header_codec.decode(body).format
        if peer_format != WIRE_VERSION:
            raise AuthenticationFailed(f"the other end speaks format {peer_format}, this one {WIRE_VERSION}")
        identity = _identity_codec.decode(body)
        if identity.node < 1:
            raise FrameError(f"there is no node with the number {identity.node}")
        return identity

    def _introduction(self) -> bytes:
        local = self._local
        identity = _identity_codec.encode(
            _Identity(local.format, local.node, local.cluster, local.incarnation, local.capabilities)
        )
        return _codec.encode(Introduction(identity, self._mac(self.secret, self._is_dialler, identity)))

    def _verify_proof(self, macs: list[bytes], secret: bytes) -> bool:
        mac = self._mac(secret, True)
        return any(hmac.compare_digest(mac, each) for each in macs)

    def _verify_introduction(self, secret: bytes, message: Introduction) -> bool:
        return hmac.compare_digest(message.mac, self._mac(secret, not self._is_dialler, message.identity))

    def _mac(self, secret: bytes, by_dialler: bool, identity: bytes = b"") -> bytes:
        """Signs the prover's side, both Greetings and `identity`. Length prefixes keep the transcript unambiguous."""
        greetings = (
            (self._local_greeting, self._peer_greeting)
            if self._is_dialler
            else (self._peer_greeting, self._local_greeting)
        )
        parts = (_DIALLER if by_dialler else _ACCEPTOR, *greetings, identity)
        transcript = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
        return hmac.new(secret, transcript, hashlib.sha256).digest()
