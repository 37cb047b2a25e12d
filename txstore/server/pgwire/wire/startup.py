"""Takes a connection from its first byte to its authenticated user."""

from __future__ import annotations

import ipaddress
import math
import re
import struct
from typing import NamedTuple

from txstore.server.accounts import scram
from txstore.server.accounts.attempts import Attempt, Limit, caller_at
from txstore.server.pgwire import users
from txstore.server.pgwire.errors import Fatal
from txstore.server.pgwire.users import Account
from txstore.server.pgwire.wire import messages
from txstore.server.pgwire.wire.channel import Channel
from txstore.server.pgwire.wire.messages import Fields
from txstore.server.pgwire.wire.tls import Tls

DATABASE = "txstore"
MOST_BYTES = 10_000  # of a message before the log-in
# There is no limit for a name alone, because any stranger could then lock an application out.
USER_AT_ADDRESS, ADDRESS = Limit(10, 60), Limit(100, 60)

_VERSION, _CANCEL, _TLS, _GSS = 3 << 16, 80877102, 80877103, 80877104
_OK, _SASL, _CHALLENGE, _FINAL = 0, 10, 11, 12
_OPTION = re.compile(r"(?:-c\s*+|--)([^=\s]++)=((?:\\.|[^\\\s])*+)\s*+")


class Cancellation(NamedTuple):
    """Asks to cancel the statement of the session with this key."""

    key: bytes


async def first_words(channel: Channel, tls: Tls | None) -> dict[str, str] | Cancellation:
    """Negotiates encryption and the version, and returns the client's parameters."""
    offers = {_TLS, _GSS}
    while (code := int.from_bytes((body := await channel.startup(MOST_BYTES))[:4], "big")) in offers:
        offers.remove(code)
        if code == _TLS and tls is not None:
            await channel.encrypt(tls.context)
        else:
            channel.send(b"N")
            await channel.flush()
    if code == _CANCEL:
        return Cancellation(body[4:])
    if code >> 16 != _VERSION >> 16:
        raise Fatal(f"unsupported frontend protocol {code >> 16}.{code & 0xFFFF}: the server supports 3.0", "0A000")
    if tls is not None and not channel.is_encrypted and not ipaddress.ip_address(channel.address).is_loopback:
        raise Fatal("connections from other machines must use TLS", "28000", "Connect with sslmode=verify-full.")
    fields, parameters = Fields(body[4:]), dict[str, str]()
    while name := fields.string():
        parameters[name] = fields.string()
    unknown = [name for name in parameters if name.startswith("_pq_.")]
    if code != _VERSION or unknown:
        channel.send(messages.framed(b"v", struct.pack(">II", _VERSION, len(unknown)) + messages.strings(*unknown)))
    return {name: value for name, value in parameters.items() if name not in unknown}


async def log_in(channel: Channel, parameters: dict[str, str], tls: Tls | None) -> Account:
    """Raises Fatal unless the client knows the password of a user who may read."""
    name, address = parameters.get("user", "")[:200], caller_at(channel.address)
    account = await users.for_stranger(address, lambda: users.look_up(username=name))
    binding = tls.binding if tls is not None and channel.is_encrypted else b""
    exchange = scram.Exchange(name, account and account.verifier, binding)
    try:
        mechanisms = [scram.BOUND, scram.PLAIN] if binding else [scram.PLAIN]
        first = Fields(await _ask(channel, _SASL, messages.strings(*mechanisms, "")))
        final = await _ask(channel, _CHALLENGE, exchange.challenge(first.string(), first.cell() or b""))
        proof = await users.for_stranger(address, lambda: _counted(exchange, final, name, address))
    except ValueError as error:
        raise Fatal(str(error)) from None
    if proof is None or account is None:
        hint = "A password from before txstore 0.3 works here once its user has logged in to the admin, or changed it."
        raise Fatal(f'password authentication failed for user "{name}"', "28P01", hint)
    channel.send(messages.authentication(_FINAL, proof) + messages.authentication(_OK))
    if (database := parameters.get("database") or name) != DATABASE:
        raise Fatal(f'database "{database:.80}" does not exist', "3D000", f'The only database is "{DATABASE}".')
    if not account.may_read:
        raise Fatal(f'the user "{name}" may not read the store', "28000", "That requires the group readers or writers.")
    return account


async def _ask(channel: Channel, step: int, data: bytes) -> bytes:
    channel.send(messages.authentication(step, data))
    await channel.flush()
    kind, body = await channel.message(MOST_BYTES)
    if kind != b"p":
        raise Fatal(f"expected a SASL response, got the message type {kind[0]}")
    return body


def _counted(exchange: scram.Exchange, final: bytes, name: str, address: str) -> bytes | None:
    attempt = Attempt((f"sql user {name} at {address}", USER_AT_ADDRESS), (f"sql address {address}", ADDRESS))
    if wait_s := attempt.begin():
        raise Fatal(f"too many wrong passwords: try again in {math.ceil(wait_s)} seconds", "28000")
    if (proof := exchange.verdict(final)) is not None:
        attempt.succeeded()
    return proof


def settings_in(parameters: dict[str, str]) -> dict[str, str]:
    """Returns the settings among the client's parameters, including those in `options`."""
    options = parameters.get("options", "").strip()
    if not re.fullmatch(f"(?:{_OPTION.pattern})*+", options):
        raise Fatal("options may only have settings, as in -c name=value", "42601")
    found = {name.replace("-", "_"): re.sub(r"\\(.)", r"\1", value) for name, value in _OPTION.findall(options)}
    found |= {name: value for name, value in parameters.items() if name not in ("user", "database", "options")}
    return {name.lower(): value for name, value in found.items()}
