"""Keeps what SCRAM-SHA-256 needs of each password, and checks a client's proof (RFC 5802 and RFC 7677).

PostgreSQL's clients log in to the SQL server with SCRAM. It cannot use Django's slow hash, which the client would have
to compute for each connection. So the hasher (hashing.py) computes a *verifier* whenever it sees a password, and saving
the user stores it. A verifier is much cheaper to attack than that hash, so it is encrypted with Django's secret key.

*Invariant*: a verifier is stored with Django's hash of the same password, and counts only while the user has that hash.
So the verifier of an old password lets nobody in.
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

from monitoring.server.accounts import encryption
from monitoring.server.models import SqlPassword
from txstore.errors import NotSupported, StoreError

SCRAM_SHA_256 = "SCRAM-SHA-256"
SCRAM_SHA_256_PLUS = "SCRAM-SHA-256-PLUS"
ITERATIONS = 4_096
MAX_CHARACTERS = 1_000  # normalizing a text can take quadratic time, so a longer password gets no verifier

# The groups of the client's first message are: the GS2 header, the message without it, and the client's nonce.
_CLIENT_FIRST = re.compile(rb"((?:n|y|p=tls-server-end-point),,)(n=[^,]*,r=([!-+\--~]+)(?:,.*)?)")
# The groups of its final message are: the message without the proof, the channel binding, the nonce, and the proof.
_CLIENT_FINAL = re.compile(rb"(c=([^,]*),r=([^,]*)(?:,.*)?),p=([A-Za-z0-9+/]{43}=)")
# A verifier as PostgreSQL writes it. The groups are the fields of Verifier, in base64.
_VERIFIER = re.compile(r"SCRAM-SHA-256\$4096:([A-Za-z0-9+/]{22}==)\$([A-Za-z0-9+/]{43}=):([A-Za-z0-9+/]{43}=)")
# The characters that SASLprep does not allow.
_PROHIBITED = (
    stringprep.in_table_c21_c22, stringprep.in_table_c3, stringprep.in_table_c4, stringprep.in_table_c5,
    stringprep.in_table_c6, stringprep.in_table_c7, stringprep.in_table_c8, stringprep.in_table_c9,
    stringprep.in_table_a1,
)  # fmt: skip


class Verifier(NamedTuple):
    """The stored form of a password. It suffices to check a client's proof, but not to compute one (RFC 5802, section
    3).
    """

    salt: bytes
    stored_key: bytes
    server_key: bytes


# Django's hash and the verifier of the password that this thread has seen last, until the user is saved.
_last: ContextVar[tuple[str, Verifier] | None] = ContextVar("txstore.scram", default=None)


def cache_verifier(hashed: str, password: str) -> None:
    """Remembers the verifier of a password that this thread has just hashed."""
    if len(password) <= MAX_CHARACTERS:
        _last.set((hashed, new_verifier(password)))


def new_verifier(password: str) -> Verifier:
    """Derives a verifier from a password, with a new random salt."""
    salt = secrets.token_bytes(16)
    salted = hashlib.pbkdf2_hmac("sha256", _saslprep(password).encode(errors="replace"), salt, ITERATIONS)
    stored_key = hashlib.sha256(_sign(salted, b"Client Key")).digest()
    return Verifier(salt, stored_key, _sign(salted, b"Server Key"))


def save_verifier(instance: User) -> None:
    """Stores the verifier of a user whose password this thread has just set or checked, and otherwise does nothing.

    The text that is encrypted has the verifier's three fields in hexadecimal and then Django's hash, separated by
    spaces.
    """
    if (last := _last.get()) is not None and last[0] == instance.password:
        _last.set(None)
        text = " ".join([*(part.hex() for part in last[1]), instance.password])
        SqlPassword.objects.update_or_create(user=instance, defaults={"encrypted": encryption.encrypt(text)})


def hash_password(text: str | None) -> tuple[str, Verifier | None]:
    r"""Returns Django's hash and the verifier for the PASSWORD of an SQL statement.

    Without a text, the hash is unusable and there is no verifier. If the text is a verifier itself, as from psql's
    \password, the hash is unusable too, so the user can log in over SQL but not to the admin. Raises NotSupported for
    an MD5 hash, another form of verifier, or a text that is too long.
    """
    if not text:
        return make_password(None), None
    if match := _VERIFIER.fullmatch(text):
        return make_password(None), Verifier(*map(base64.b64decode, match.groups()))
    if len(text) > MAX_CHARACTERS or re.fullmatch(r"md5[0-9a-f]{32}|SCRAM-SHA-256\$.*", text):
        raise NotSupported(f"this form of a password: send its text, of up to {MAX_CHARACTERS} characters")
    return make_password(text), new_verifier(text)


def set_password(user: User, hashed: str, verifier: Verifier | None) -> None:
    """Saves the user with a result of `hash_password`."""
    user.password = hashed
    _last.set(verifier and (hashed, verifier))
    user.save()


def _on_saved(instance: User, update_fields: frozenset[str] | None, **_: Any) -> None:
    """Stores the verifier whenever a user is saved. A log-in only adds a missing one, and works without the store."""
    if update_fields != frozenset({"last_login"}):
        save_verifier(instance)
    elif verifier_of(instance) is None:
        with suppress(StoreError):
            save_verifier(instance)


def verifier_of(user: User) -> Verifier | None:
    """Returns the user's verifier, or None unless one exists, can be decrypted, and belongs to the current password."""
    with suppress(ObjectDoesNotExist, encryption.DecryptionError):
        *parts, hashed = encryption.decrypt(user.sqlpassword.encrypted).split(" ", 3)
        if hashed == user.password:
            return Verifier(*map(bytes.fromhex, parts))
    return None


def _saslprep(password: str) -> str:
    """Applies SASLprep (RFC 4013) as libpq and PostgreSQL do. A password that it prohibits is used as it is.

    Unlike the RFC, they look for prohibited characters before they normalize. The zero-width space is in both tables of
    the mapping, and becomes a space.
    """
    spaced = [" " if stringprep.in_table_c12(char) else char for char in password]
    text = "".join([char for char in spaced if not stringprep.in_table_b1(char)])
    if not text or any(prohibits(char) for char in text for prohibits in _PROHIBITED):
        return password
    if any(map(stringprep.in_table_d1, text)):  # it is written from right to left
        is_pure = not any(map(stringprep.in_table_d2, text)) and all(map(stringprep.in_table_d1, text[0] + text[-1]))
        if not is_pure:
            return password
    return unicodedata.normalize("NFKC", text)


def _sign(key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, "sha256")


class ScramServer:
    """Plays the server's part in one exchange: first `challenge`, and then `verify`.

    `binding` is the hash of the certificate if SCRAM_SHA_256_PLUS was offered, or else b"". A user without a verifier
    gets a made-up one with a stable salt, so that a client cannot tell who exists. The methods raise ValueError for a
    malformed message.
    """

    def __init__(self, name: str, verifier: Verifier | None, binding: bytes) -> None:
        salt = salted_hmac("txstore.accounts.scram", name, algorithm="sha256").digest()[:16]
        self._verifier = verifier or Verifier(salt, secrets.token_bytes(32), secrets.token_bytes(32))
        self._binding = binding

    def challenge(self, mechanism: str, first: bytes) -> bytes:
        """Takes the client's first message, and answers with the nonce, the salt and the number of iterations."""
        match = _CLIENT_FIRST.fullmatch(first)
        # The first byte says whether the client binds to the TLS channel: "p" means yes, and "n" no. With "y", it says
        # that it could bind but saw no offer. If there was one, somebody has removed it on the way.
        allowed = {SCRAM_SHA_256: b"n", SCRAM_SHA_256_PLUS: b"p"} if self._binding else {SCRAM_SHA_256: b"ny"}
        if match is None or first[0] not in allowed.get(mechanism, b""):
            raise ValueError("malformed SCRAM message, or channel binding that does not fit the mechanism")
        # The client's final message must repeat this, which ties the exchange to the TLS channel if it binds.
        self._header = match[1] + (self._binding if mechanism == SCRAM_SHA_256_PLUS else b"")
        self._nonce = match[3] + base64.b64encode(secrets.token_bytes(18))
        server_first = b"r=%s,s=%s,i=%d" % (self._nonce, base64.b64encode(self._verifier.salt), ITERATIONS)
        self._auth_message = match[2] + b"," + server_first
        return server_first

    def verify(self, final: bytes) -> bytes | None:
        """Checks the proof in the client's final message. Returns the server's own proof, or None if the password is
        wrong.
        """
        match = _CLIENT_FINAL.fullmatch(final)
        if match is None or (match[2], match[3]) != (base64.b64encode(self._header), self._nonce):
            raise ValueError("malformed SCRAM message, or a wrong nonce or channel binding")
        auth_message = self._auth_message + b"," + match[1]
        signature = _sign(self._verifier.stored_key, auth_message)
        # The proof is the client's key XOR the signature, and the stored key is the hash of the client's key.
        client_key = bytes(left ^ right for left, right in zip(base64.b64decode(match[4]), signature, strict=True))
        if not hmac.compare_digest(hashlib.sha256(client_key).digest(), self._verifier.stored_key):
            return None
        return b"v=" + base64.b64encode(_sign(self._verifier.server_key, auth_message))


# The hasher imports this module before it caches anything.
post_save.connect(_on_saved, sender=User, dispatch_uid=__name__)
