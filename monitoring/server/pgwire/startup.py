"""Takes a connection from its first byte, through TLS and SCRAM, to its authenticated user.

server.py calls `client_address`, `negotiate` and `authenticate`, in this order. The sources are the sections "Start-up"
and "SASL Authentication" in the chapter on the protocol in PostgreSQL's manual.
"""

import ipaddress
import math
import re
import struct
import time
from functools import cache
from typing import NamedTuple

from django.conf import settings

from monitoring.server.accounts import scram
from monitoring.server.accounts.lockout import AttemptLimit, LoginAttempt, normalize_address
from monitoring.server.pgwire import users
from monitoring.server.pgwire.admin_client import ADMIN_USER, admin_password
from monitoring.server.pgwire.channel import FrontendChannel
from monitoring.server.pgwire.users import Login
from nodes.pgwire import messages
from nodes.pgwire.errors import FatalError
from nodes.pgwire.messages import MessageReader
from txstore.config.tls import TlsConfig
from txstore.protocol.relay import Account

MAX_STARTUP_BYTES = 10_000  # of a message before the log-in
MAX_PROXY_BYTES = 107  # the longest header of the PROXY protocol's version 1
FRESH_S = 1.0  # a user who was looked up longer ago is looked up again at the end of the log-in
# These limit wrong passwords. There is no limit for a name alone, because anybody could then lock an application out.
USER_AT_ADDRESS = AttemptLimit(10, 60)
ADDRESS = AttemptLimit(100, 60)
# A client's first message begins with the protocol's version, 3.0, or with the code of one of three requests.
_VERSION = 3 << 16
_CANCEL = 80877102
_TLS = 80877103
_GSS = 80877104
_HANDSHAKE = b"\x16"  # the first byte of TLS
# These are the codes of AuthenticationOk, AuthenticationSASL, AuthenticationSASLContinue and AuthenticationSASLFinal.
_OK = 0
_SASL = 10
_CHALLENGE = 11
_FINAL = 12
_PROXY = re.compile(rb"PROXY (?:TCP[46] ([0-9a-fA-F:.]+) |UNKNOWN).*\r\n")
# This matches one setting in the parameter `options`: "-c name=value" or "--name=value".
_OPTION = re.compile(r"(?:-c\s*+|--)([^=\s]++)=((?:\\.|[^\\\s])*+)\s*+")


class CancelRequest(NamedTuple):
    """Asks to cancel the statement of the session with this key."""

    key: bytes


async def client_address(channel: FrontendChannel) -> str:
    """Returns the client's IP address, which a load balancer may name in a header of the PROXY protocol's version 1.

    Without that, one client's wrong passwords would lock out all others behind the load balancer. Anybody can send the
    header, so it counts only from TXSTORE_SQL_PROXIES.
    """
    if await channel.next_type() != b"P":  # PostgreSQL's first byte is 0
        return channel.address
    if not (header := _PROXY.fullmatch(await channel.line(MAX_PROXY_BYTES))):
        raise FatalError("invalid header of the PROXY protocol")
    named = (header[1] or b"").decode()
    is_trusted = channel.address and any(
        ipaddress.ip_address(channel.address) in network for network in settings.SQL_PROXIES
    )
    return named if is_trusted and normalize_address(named) else channel.address


async def negotiate(
    channel: FrontendChannel, tls: TlsConfig | None, requires_tls: bool
) -> dict[str, str] | CancelRequest:
    """Negotiates encryption and the version, and returns the client's parameters, or its request to cancel.

    If the server `requires_tls`, every client must use it. Otherwise only clients on other machines must, and only if
    the server has a certificate in `tls`. Raises FatalError.
    """
    if await channel.next_type() == _HANDSHAKE:  # sslnegotiation=direct
        if tls is None:
            raise FatalError("the client has begun with TLS, which this server does not offer", "0A000")
        channel.encrypt(tls.context)
        await channel.next_type()  # the handshake is complete once data arrives
        # This keeps a request that was meant for another service with the same certificate from being read as SQL.
        if channel.tls is None or channel.tls.session.application_protocol is None:
            raise FatalError('a connection that begins with TLS must name the protocol "postgresql" by ALPN')
    offers = {_TLS, _GSS}  # a client may ask for each kind of encryption once
    while (code := int.from_bytes((body := await channel.startup(MAX_STARTUP_BYTES))[:4], "big")) in offers:
        offers.remove(code)
        if code == _TLS and tls is not None and not channel.is_encrypted:
            channel.accept_tls_request()
            channel.encrypt(tls.context)
        else:
            channel.send(b"N")  # declines it
            await channel.flush()
    if code == _CANCEL:
        return CancelRequest(body[4:])
    if code >> 16 != _VERSION >> 16:
        message = f"unsupported frontend protocol {code >> 16}.{code & 0xFFFF}: the server supports 3.0"
        raise FatalError(message, "0A000")
    if requires_tls and not channel.is_encrypted:
        raise FatalError("connections must use TLS", "28000", "Connect with sslmode=verify-full sslrootcert=ca.crt.")
    if tls is not None and not channel.is_encrypted and not ipaddress.ip_address(channel.address).is_loopback:
        raise FatalError("connections from other machines must use TLS", "28000", "Connect with sslmode=verify-full.")
    fields = MessageReader(body[4:])
    parameters = dict[str, str]()
    while name := fields.string():
        parameters[name] = fields.string()
    # Parameters with this prefix ask for extensions of the protocol. NegotiateProtocolVersion declines them, and any
    # newer minor version.
    unknown = [name for name in parameters if name.startswith("_pq_.")]
    if code != _VERSION or unknown:
        channel.send(messages.framed(b"v", struct.pack(">II", _VERSION, len(unknown)) + messages.strings(*unknown)))
    return {name: value for name, value in parameters.items() if name not in unknown}


async def authenticate(channel: FrontendChannel, parameters: dict[str, str], tls: TlsConfig | None) -> Login:
    """Runs the SCRAM exchange, and returns the user.

    Raises FatalError unless the client knows the user's password, or Unavailable if only the store could tell.
    """
    name = parameters.get("user", "")[:200]
    address = normalize_address(channel.address)
    login = await _login_of(users.LOOKUPS, channel, name, time.monotonic())
    binding = tls.binding if tls is not None and channel.is_encrypted else b""
    # An unknown user goes through the whole exchange too, and gets the same error as for a wrong password.
    exchange = scram.ScramServer(name, login and login.verifier, binding)
    try:
        mechanisms = [scram.SCRAM_SHA_256_PLUS, scram.SCRAM_SHA_256] if binding else [scram.SCRAM_SHA_256]
        first = MessageReader(await _sasl_round_trip(channel, _SASL, messages.strings(*mechanisms, "")))
        final = await _sasl_round_trip(channel, _CHALLENGE, exchange.challenge(first.string(), first.cell() or b""))
        proof = await users.PROOFS.run(channel, lambda: _verify_rate_limited(exchange, final, name, address))
    except ValueError as error:
        raise FatalError(str(error)) from None
    if proof is None or login is None:
        raise _wrong_password(name)
    # A client could otherwise begin with an old password, and wait with its proof until it suits it.
    login = same_user(login, await _login_of(users.PROOFS, channel, name, time.monotonic() - FRESH_S), name)
    channel.send(messages.authentication(_FINAL, proof) + messages.authentication(_OK))
    return login


def same_user(login: Login, present: Login | None, name: str) -> Login:
    """Returns the `present` state of a log-in. Raises FatalError if its user has gone, or has a new password."""
    if present is None or (present.account.id, present.session_version) != (login.account.id, login.session_version):
        raise _wrong_password(name)
    return present


def _wrong_password(name: str) -> FatalError:
    return FatalError(f'password authentication failed for user "{name}"', "28P01")


async def _login_of(queue: users.LoginQueue, channel: FrontendChannel, name: str, since: float) -> Login | None:
    if name == ADMIN_USER:
        return _admin_login(admin_password())
    return await users.find_login(queue, channel, name, since)


@cache
def _admin_login(password: str) -> Login:
    """Returns the account with which the web server lists the connections (activity.py).

    Its id, -1, is not the number of any user, so a node would refuse to open a session for it.
    """
    return Login(Account(-1, ADMIN_USER, "", may_read=True, may_write=False), scram.new_verifier(password))


async def _sasl_round_trip(channel: FrontendChannel, step: int, data: bytes) -> bytes:
    """Sends an Authentication message, and returns the body of the client's response."""
    channel.send(messages.authentication(step, data))
    await channel.flush()
    kind, body = await channel.message(MAX_STARTUP_BYTES)
    if kind != b"p":
        raise FatalError(f"expected a SASL response, got the message type {kind[0]}")
    return body


def _verify_rate_limited(exchange: scram.ScramServer, final: bytes, name: str, address: str) -> bytes | None:
    """Checks the client's final message, and returns the server's, or None for a wrong password.

    Raises FatalError after too many wrong passwords.
    """
    attempt = LoginAttempt((f"sql user {name} at {address}", USER_AT_ADDRESS), (f"sql address {address}", ADDRESS))
    if wait_s := attempt.begin():
        raise FatalError(f"too many wrong passwords: try again in {math.ceil(wait_s)} seconds", "28000")
    if (proof := exchange.verify(final)) is not None:
        attempt.succeeded()
    return proof


def startup_settings(parameters: dict[str, str]) -> dict[str, str]:
    """Returns the settings among the client's parameters, including those in `options`."""
    options = parameters.get("options", "").strip()
    if not re.fullmatch(f"(?>{_OPTION.pattern})*+", options):
        raise FatalError("options may only have settings, as in -c name=value", "42601")
    requested = {name.replace("-", "_"): re.sub(r"\\(.)", r"\1", value) for name, value in _OPTION.findall(options)}
    requested |= {name: value for name, value in parameters.items() if name not in ("user", "database", "options")}
    return {name.lower(): value for name, value in requested.items()}
