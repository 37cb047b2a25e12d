"""Encrypts the secrets in Django's database with Fernet, using a key derived from Django's secret key.

These are the passwords of registered databases, the SCRAM verifiers and the admin's API token.
"""

import base64

from cryptography.fernet import Fernet, InvalidToken
from django.utils.crypto import salted_hmac

SALT = "txstore.databases.passwords"  # stored passwords depend on this text


class DecryptionError(Exception):
    """Django's secret key has changed since the password was stored."""


def encrypt(password: str) -> str:
    return _cipher().encrypt(password.encode()).decode()


def decrypt(text: str) -> str:
    """Returns the password in a text from `encrypt`. Raises DecryptionError if it was encrypted with another key."""
    try:
        return _cipher().decrypt(text.encode()).decode()
    except InvalidToken as error:
        raise DecryptionError from error


def _cipher() -> Fernet:
    return Fernet(base64.urlsafe_b64encode(salted_hmac(SALT, "key", algorithm="sha256").digest()))
