"""Keeps what SCRAM-SHA-256 needs of each password, and checks a client's proof (RFC 5802 and RFC 7677).

SCRAM cannot use Django's hash: a client would need a second of CPU time for each connection. So the hasher computes a
*verifier* whenever it sees a password, and saving the user stores it. A verifier is much cheaper to attack than that
hash, so it is encrypted with Django's secret key.

*Invariant*: a verifier counts only together with the hash that it was computed for.
"""

import base64
import hashlib
import hmac
import re
import secrets
import stringprep
import unicodedata
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import User
from django.core.exceptions import ObjectDoesNotExist
from django.db.models.signals import post_save
from django.utils.crypto import salted_hmac

from txstore.errors import NotSupported, StoreError
from txstore.server.accounts import encryption
from txstore.server.models import SqlPassword

SCRAM_SHA_256 = "SCRAM-SHA-256"
SCRAM_SHA_256_PLUS = "SCRAM-SHA-256-PLUS"
ITERATIONS = 4_096
MAX_CHARACTERS = 1_000  # normalizing a text can take quadratic time, so a longer password gets no verifier

_CLIENT_FIRST = re.compile(rb"((?:n|y|p=tls-server-end-point),,)(n=[^,]*,r=([!-+\--~]+)(?:,.*)?)")
_CLIENT_FINAL = re.compile(rb"(c=([^,]*),r=([^,]*)(?:,.*)?),p=([A-Za-z0-9+/]{43}=)")
_VERIFIER = re.compile(r"SCRAM-SHA-256\$4096:([A-Za-z0-9+/]{22}==)\$([A-Za-z0-9+/]{43}=):([A-Za-z0-9+/]{43}=)")
_PROHIBITED = (
    stringprep.in_table_c21_c22, stringprep.in_table_c3, stringprep.in_table_c4, stringprep.in_table_c5,
    stringprep.in_table_c6, stringprep.in_table_c7, stringprep.in_table_c8, stringprep.in_table_c9,
    stringprep.in_table_a1,
)  # fmt: skip


class Verifier(NamedTuple):
    salt: bytes
    stored_key: bytes
    server_key: bytes


_last: ContextVar[tuple[str, Verifier] | None] = ContextVar("txstore.scram", default=None)


def cache_verifier(hashed: str, password: str) -> None:
    """Remembers the verifier of a password that this thread has just hashed."""
    if len(password) <= MAX_CHARACTERS:
        _last.set((hashed, new_verifier(password)))


def new_verifier(password: str) -> Verifier:
    salt = secrets.token_bytes(16)
    salted = hashlib.pbkdf2_hmac("sha256", _saslprep(password).encode(errors="replace"), salt, ITERATIONS)
    stored_key = hashlib.sha256(_sign(salted, b"Client Key")).digest()
    return Verifier(salt, stored_key, _sign(salted, b"Server Key"))


def save_verifier(instance: User) -> None:
    """Stores the verifier of a user whose password was just set or checked."""
    if (last := _last.get()) is not None and last[0] == instance.password:
        _last.set(None)
        text = " ".join([*(part.hex() for part in last[1]), instance.password])
        SqlPassword.objects.update_or_create(user=instance, defaults={"encrypted": encryption.encrypt(text)})


def hash_password(text: str | None) -> tuple[str, Verifier | None]:
    """Returns Django's hash and the verifier for the PASSWORD of an SQL statement. If the text is a verifier itself, as
    from psql's \\password, it does not open the admin. Raises NotSupported."""
    if not text:
        return make_password(None), None
    if found := _VERIFIER.fullmatch(text):
        return make_password(None), Verifier(*map(base64.b64decode, found.groups()))
    if len(text) > MAX_CHARACTERS or re.fullmatch(r"md5[0-9a-f]{32}|SCRAM-SHA-256\$.*", text):
        raise NotSupported(f"this form of a password: send its text, of up to {MAX_CHARACTERS} characters")
    return make_password(text), new_verifier(text)


def set_password(user: User, hashed: str, verifier: Verifier | None) -> None:
    user.password = hashed
    _last.set(verifier and (hashed, verifier))
    user.save()


def _on_saved(instance: User, update_fields: frozenset[str] | None, **_: Any) -> None:
    """A log-in only adds a missing verifier, and works without the store."""
    if update_fields != {"last_login"}:
        save_verifier(instance)
    elif verifier_of(instance) is None:
        with suppress(StoreError):
            save_verifier(instance)


def verifier_of(user: User) -> Verifier | None:
    with suppress(ObjectDoesNotExist, encryption.DecryptionError):
        *parts, hashed = encryption.decrypt(user.sqlpassword.encrypted).split(" ", 3)
        if hashed == user.password:
            return Verifier(*map(bytes.fromhex, parts))
    return None


def _saslprep(password: str) -> str:
    """Applies SASLprep (RFC 4013). As in PostgreSQL, a password that it prohibits is used as it is."""
    spaced = [" " if stringprep.in_table_c12(each) else each for each in password if not stringprep.in_table_b1(each)]
    text = unicodedata.normalize("NFKC", "".join(spaced))
    if not text or any(prohibits(each) for each in text for prohibits in _PROHIBITED):
        return password
    if any(map(stringprep.in_table_d1, text)):  # it is written from right to left
        is_pure = not any(map(stringprep.in_table_d2, text)) and all(map(stringprep.in_table_d1, text[0] + text[-1]))
        return text if is_pure else password
    return text


def _sign(key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, "sha256")


class ScramServer:
    """Plays the server's part. `binding` is the hash of the certificate if SCRAM_SHA_256_PLUS was offered, or else b"".

    A user without a verifier gets a made-up one with a stable salt, so that a client cannot tell who exists. The
    methods raise ValueError for a malformed message.
    """

    def __init__(self, name: str, verifier: Verifier | None, binding: bytes) -> None:
        salt = salted_hmac("txstore.accounts.scram", name, algorithm="sha256").digest()[:16]
        self._verifier = verifier or Verifier(salt, secrets.token_bytes(32), secrets.token_bytes(32))
        self._binding = binding

    def challenge(self, mechanism: str, first: bytes) -> bytes:
        match = _CLIENT_FIRST.fullmatch(first)
        # With "y", the client says that it could bind. If that was offered, somebody has removed the offer.
        allowed = {SCRAM_SHA_256: b"n", SCRAM_SHA_256_PLUS: b"p"} if self._binding else {SCRAM_SHA_256: b"ny"}
        if match is None or first[0] not in allowed.get(mechanism, b""):
            raise ValueError("malformed SCRAM message, or channel binding that does not fit the mechanism")
        self._header = match[1] + (self._binding if mechanism == SCRAM_SHA_256_PLUS else b"")
        self._nonce = match[3] + base64.b64encode(secrets.token_bytes(18))
        server_first = b"r=%s,s=%s,i=%d" % (self._nonce, base64.b64encode(self._verifier.salt), ITERATIONS)
        self._auth_message = match[2] + b"," + server_first
        return server_first

    def verify(self, final: bytes) -> bytes | None:
        """Returns the server's own proof, or None if the password is wrong."""
        match = _CLIENT_FINAL.fullmatch(final)
        if match is None or (match[2], match[3]) != (base64.b64encode(self._header), self._nonce):
            raise ValueError("malformed SCRAM message, or a wrong nonce or channel binding")
        auth_message = self._auth_message + b"," + match[1]
        signature = _sign(self._verifier.stored_key, auth_message)
        key = bytes(one ^ other for one, other in zip(base64.b64decode(match[4]), signature, strict=True))
        if not hmac.compare_digest(hashlib.sha256(key).digest(), self._verifier.stored_key):
            return None
        return b"v=" + base64.b64encode(_sign(self._verifier.server_key, auth_message))


# The hasher imports this module before it caches anything.
post_save.connect(_on_saved, sender=User, dispatch_uid=__name__)
