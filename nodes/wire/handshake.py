"""The handshake: both ends prove a credential without sending it, before anything else is told or listened to.

    dialler                                acceptor
       Greeting ---------------------------->          the role that I want to have, my nonce
             <---------------------------- Greeting    my nonce, and nothing else
       Proof ------------------------------->          checked first, so the acceptor tells a stranger nothing
             <------------------------ Introduction    who I am, in which cluster, which format; with my proof
       Introduction ------------------------>          from a node alone

A proof is HMAC-SHA256, keyed with a secret, over the side that gives it, both Greetings to the byte, and what an
Introduction says. The dialler proves every secret that it has for its role; the acceptor answers with the one that both
have. While a secret is replaced, each end may have two (`credentials.py`).

The acceptor tells whoever proved nothing only that, with `Refused`. Whoever proved a credential of another role than
the one it wants is answered with a proof, so that it can believe the refusal that follows (`wrong_role`).

*Invariants*: `is_done` only after the other end's proof was checked; a proof serves one pair of nonces, one side and
one role, so neither an old one nor one's own, sent back, is worth anything; the nonce of the other end is never one's
own; a node tells its number, incarnation, cluster and format only to who proved a credential.

*Left out*: encryption, and protection of what follows from somebody who can write into the connection; the cores assume
that messages are not forged. Whether a node's number and incarnation are welcome (the transport knows its peers).
"""

from __future__ import annotations

import hashlib
import hmac

import msgspec

from nodes.errors import AuthenticationFailed
from nodes.wire.codec import Codec
from nodes.wire.credentials import CLIENT as CLIENT
from nodes.wire.credentials import NODE as NODE
from nodes.wire.credentials import OPERATOR as OPERATOR
from nodes.wire.credentials import Secrets, lines_of
from nodes.wire.frames import FORMAT, FrameError
from nodes.wire.vocabulary import OF_0_1_0, Vocabulary

NONCE_BYTES = 32

_DIALLER, _ACCEPTOR = b"txstore dialler", b"txstore acceptor"


class Hello(msgspec.Struct, frozen=True):
    """What an end is. `cluster` b"": not known yet, then it is not compared. Nobody but a node has more to say than its
    role; of the other end, `peer` has what it said so far."""

    format: int
    role: str
    node: int
    cluster: bytes
    incarnation: bytes
    nonce: bytes
    vocabulary: Vocabulary | None = None  # None: the other end may send any message


class Greeting(msgspec.Struct, array_like=True, frozen=True, tag=1):
    role: str
    nonce: bytes


class Proof(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """That these secrets are known, for this connection alone."""

    macs: list[bytes]


class Refused(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Why the acceptor goes no further. `is_full`: it would, at another time."""

    reason: str
    is_full: bool = False


class Introduction(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """`about` is an encoded `_About`; `mac` covers it."""

    about: bytes
    mac: bytes


class Full(ConnectionError):
    """The other end takes no more connections now."""


class _About(msgspec.Struct, array_like=True, frozen=True):
    format: int
    node: int
    cluster: bytes
    incarnation: bytes
    vocabulary: Vocabulary | None = OF_0_1_0


class _Opening(msgspec.Struct, array_like=True, frozen=True):
    """What an `_About` of any format begins with."""

    format: int


class Removed(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """After the handshake, from who accepted: the dialler has no part in the cluster any more."""


_codec: Codec[Greeting | Proof | Refused | Introduction] = Codec(Greeting | Proof | Refused | Introduction)
_about: Codec[_About] = Codec(_About)
_opening: Codec[_Opening] = Codec(_Opening)
_last_words: Codec[Removed | Refused] = Codec(Removed | Refused)


def encode_refusal(reason: str, is_full: bool = False) -> bytes:
    """The body that tells the other end why the connection is closed."""
    return _codec.encode(Refused(reason, is_full))


def encode_removed() -> bytes:
    """The body behind a handshake that tells the dialler so."""
    return _last_words.encode(Removed())


decode_last_words = _last_words.decode


def _decode(body: bytes) -> Greeting | Proof | Refused | Introduction:
    """What does not fit is told in these words, whoever sent it: strangers learn nothing of this version."""
    try:
        return _codec.decode(body)
    except FrameError as error:
        raise FrameError("it is no message of this protocol's handshake, or one of another version") from error


class Handshake:
    """One end of one handshake. Bodies of frames go in and come out; after an error the connection must be closed.

    `secrets`: of a dialler those of its own role, one a line; of an acceptor those of every role that it lets in.
    `peer` is to be trusted only when `is_done`, and `secret` is then the one that both have. `wrong_role`: the other
    end proved a credential, but not of the role that it wants; what is sent last tells it so.
    """

    __slots__ = ("_is_dialler", "_mine", "_secrets", "_sent", "_theirs", "is_done", "peer", "secret", "wrong_role")

    def __init__(self, secrets: bytes | Secrets, mine: Hello, is_dialler: bool) -> None:
        by_role = {mine.role: secrets} if isinstance(secrets, bytes) else secrets
        self._secrets = [(role, secret) for role, text in by_role.items() for secret in lines_of(text)]
        if not self._secrets:
            raise ValueError("a secret must not be empty")
        if len(mine.nonce) != NONCE_BYTES:
            raise ValueError(f"a nonce has {NONCE_BYTES} bytes")
        self.is_done = False
        self.peer: Hello | None = None
        self.secret = b""
        self.wrong_role = ""
        self._mine = mine
        self._is_dialler = is_dialler
        self._sent = _codec.encode(Greeting(mine.role, mine.nonce))
        self._theirs = b""

    def begin(self) -> list[bytes]:
        """What to send at once."""
        return [self._sent] if self._is_dialler else []

    def receive(self, body: bytes) -> list[bytes]:
        """What to send in answer, also when it is done. FrameError: no message of a handshake, or not the one expected
        here; AuthenticationFailed: nothing was proved, another format, another cluster, or refused by the other end;
        Full: the other end takes no more connections now."""
        assert not self.is_done, "a handshake is over when it is done"
        if self.wrong_role:
            raise AuthenticationFailed(self.wrong_role)
        message = _decode(body)
        if isinstance(message, Refused):
            raise (Full if message.is_full else AuthenticationFailed)(f"the other end refused: {message.reason}")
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
        if len(greeting.nonce) != NONCE_BYTES or greeting.nonce == self._mine.nonce:
            raise FrameError("the nonce has not the right length, or is not the other end's own")
        if self._is_dialler and greeting.role != NODE:
            raise FrameError("only nodes accept connections")
        self.peer, self._theirs = Hello(FORMAT, greeting.role, 0, b"", b"", greeting.nonce), body
        if not self._is_dialler:
            return [self._sent]
        return [_codec.encode(Proof([self._mac(secret, True) for _, secret in self._secrets]))]

    def _on_proof(self, peer: Hello, proof: Greeting | Proof | Introduction) -> list[bytes]:
        if not isinstance(proof, Proof):
            raise FrameError("after the greetings comes a proof")
        proved = [each for each in self._secrets if self._is_among(proof.macs, each[1])]
        if not proved:
            raise AuthenticationFailed("no credential of this cluster was proved")
        role, self.secret = proved[0]
        introduction = self._introduction()
        if role != peer.role:
            self.wrong_role = f"this is the credential of {role}s, not of {peer.role}s"
            return [introduction, encode_refusal(self.wrong_role)]
        self.is_done = role != NODE
        return [introduction]

    def _on_introduction(self, peer: Hello, message: Greeting | Proof | Introduction) -> list[bytes]:
        if not isinstance(message, Introduction):
            raise FrameError("after the proof comes an introduction")
        candidates = [secret for _, secret in self._secrets] if self._is_dialler else [self.secret]
        proved = [each for each in candidates if self._is_from(each, message)]
        if not proved:
            raise AuthenticationFailed("the other end did not prove the credential: the two ends have different ones")
        about = self._read(message.about)
        if about.cluster and self._mine.cluster and about.cluster != self._mine.cluster:
            raise AuthenticationFailed("the other end belongs to another cluster")
        self.secret, self.is_done = proved[0], True
        self.peer = Hello(role=peer.role, nonce=peer.nonce, **msgspec.structs.asdict(about))
        return [self._introduction()] if self._is_dialler and self._mine.role == NODE else []

    def _read(self, body: bytes) -> _About:
        spoken = _opening.decode(body).format
        if spoken != FORMAT:
            raise AuthenticationFailed(f"the other end speaks format {spoken}, this one {FORMAT}")
        about = _about.decode(body)
        if about.node < 1:
            raise FrameError(f"there is no node with the number {about.node}")
        return about

    def _introduction(self) -> bytes:
        mine = self._mine
        about = _about.encode(_About(mine.format, mine.node, mine.cluster, mine.incarnation, mine.vocabulary))
        return _codec.encode(Introduction(about, self._mac(self.secret, self._is_dialler, about)))

    def _is_among(self, macs: list[bytes], secret: bytes) -> bool:
        mac = self._mac(secret, True)
        return any(hmac.compare_digest(mac, each) for each in macs)

    def _is_from(self, secret: bytes, message: Introduction) -> bool:
        return hmac.compare_digest(message.mac, self._mac(secret, not self._is_dialler, message.about))

    def _mac(self, secret: bytes, by_dialler: bool, about: bytes = b"") -> bytes:
        """Over the side that proves, both Greetings and what is said; each with its length, so no two transcripts read
        the same."""
        greetings = (self._sent, self._theirs) if self._is_dialler else (self._theirs, self._sent)
        parts = (_DIALLER if by_dialler else _ACCEPTOR, *greetings, about)
        transcript = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
        return hmac.new(secret, transcript, hashlib.sha256).digest()
