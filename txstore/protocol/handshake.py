"""Defines how a connection to a node begins (docs/architecture/replication.md#wire).

    dialler                                acceptor
          <------- mutual TLS 1.3 ------->             each certificate names a role, and the acceptor's is `node`
          <--------------------------- Introduction    who I am, in which cluster, which format; or HandshakeRefused
    Introduction ------------------------>             only if the dialler is a node

The *dialler* makes the connection, and is a node or a client. The *acceptor* is always a node.

*Invariant*: a node reveals its number, cluster and format only to an end whose certificate it accepts.
*Left out*: the transport and the node decide whether a peer's number and incarnation are acceptable.
"""

from __future__ import annotations

import ssl

import msgspec

from txstore.errors import AuthenticationFailed
from txstore.protocol.codec import Codec
from txstore.protocol.credentials import Certificate, CredentialRole
from txstore.protocol.frames import WIRE_VERSION, FrameError
from txstore.protocol.tls import TlsSession
from txstore.version import VERSION

# These are OpenSSL's codes for a certificate that is refused because of its dates.
_NOT_YET_VALID = 9
_EXPIRED = 10
_UNTRUSTED = "the node does not trust the authority of this credential: use one that this cluster has issued"
# This explains the alerts with which the other end refuses this end's certificate.
_ALERTS = {
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the certificate of this credential has expired: get a new one",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the certificate of this credential is damaged or not valid yet: check the clocks",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "this certificate was not issued for connections to nodes",
    "TLSV1_ALERT_UNKNOWN_CA": _UNTRUSTED,
    "TLSV1_ALERT_DECRYPT_ERROR": _UNTRUSTED,
}


class Introduction(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The first message of a node on a connection, which says who it is.

    `format` is its WIRE_VERSION, and `node` its number. An empty `cluster` id is not known yet, and is not compared.
    Clients get no `incarnation`.
    """

    format: int
    node: int
    cluster: bytes = b""
    incarnation: bytes = b""
    is_renewal: bool = False  # the dialler still has a connection, and will close that itself


class _FormatHeader(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The beginning of an Introduction, which is the same in every format. So any two versions can compare theirs."""

    format: int


class HandshakeRefused(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Says that the acceptor refuses the connection. If that `is_temporary`, it may accept one later."""

    reason: str
    is_temporary: bool = False


class MemberRemoved(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Tells a dialler, after the handshake, that it was removed from the cluster."""


class TemporaryRefusal(ConnectionError):
    """The other end cannot take this connection now."""


_codec: Codec[Introduction] = Codec(Introduction)
_header_codec: Codec[_FormatHeader | HandshakeRefused] = Codec(_FormatHeader | HandshakeRefused)
_close_codec: Codec[MemberRemoved | HandshakeRefused] = Codec(MemberRemoved | HandshakeRefused)

encode_introduction = _codec.encode
decode_close_reason = _close_codec.decode


def encode_refusal(reason: str, is_temporary: bool = False) -> bytes:
    return _close_codec.encode(HandshakeRefused(reason, is_temporary))


def encode_removed() -> bytes:
    return _close_codec.encode(MemberRemoved())


def read_introduction(body: bytes) -> Introduction:
    """Decodes and checks the other end's first frame.

    Raises TemporaryRefusal, or AuthenticationFailed for a lasting refusal or another format, or FrameError for any
    other message.
    """
    header = _header_codec.decode(body)
    if isinstance(header, HandshakeRefused):
        error_type = TemporaryRefusal if header.is_temporary else AuthenticationFailed
        raise error_type(f"the other end refused: {header.reason}")
    if header.format != WIRE_VERSION:
        age = "an older" if header.format < WIRE_VERSION else "a newer"
        raise AuthenticationFailed(
            f"the other end speaks format {header.format}, this one {WIRE_VERSION}: it runs {age} version of txstore "
            f"than {VERSION}. All nodes and Python clients need the same version; see docs/how-to/upgrading.md"
        )
    introduction = _codec.decode(body)
    if introduction.node < 1:
        raise FrameError(f"there is no node with the number {introduction.node}")
    return introduction


def peer_certificate(tls: TlsSession, is_dialler: bool) -> Certificate:
    """Returns the other end's certificate.

    Raises AuthenticationFailed if that end has no role, or was dialled and is not a node.
    """
    certificate = Certificate.parse(tls.peer_certificate())
    if is_dialler and certificate.role != CredentialRole.NODE:
        raise AuthenticationFailed(f"the other end is not a node: its certificate has the role {certificate.role}")
    return certificate


def explain(error: ssl.SSLError, is_dialler: bool) -> AuthenticationFailed | ConnectionError:
    """Returns the error to raise for a failure of TLS. After a ConnectionError, it is worth trying another node."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in (_NOT_YET_VALID, _EXPIRED):
            return ConnectionError(f"the other end's {error.verify_message}: renew it, or check the clocks")
        return AuthenticationFailed(
            f"the other end's certificate is not trusted ({error.verify_message}): the two credentials belong to "
            "different clusters, or the authority was replaced"
        )
    if is_dialler and error.reason in _ALERTS:
        return AuthenticationFailed(_ALERTS[error.reason])
    return ConnectionError(f"TLS failed: {str(error.reason or error).lower().replace('_', ' ')}")
