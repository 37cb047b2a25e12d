"""Issues and checks the tokens with which hosts join. They follow kubeadm's bootstrap tokens.

A token reads `SECRET.FINGERPRINT@HOST:PORT`. The joining host trusts the agent at that address only if its authority
has the fingerprint, and the agent trusts the joining host only if it sends the secret.

*Invariants*: only the issuing host accepts a token. It keeps the secret's hash, and not the secret.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from txstore.config.data_dir import MANAGE, DataDir, DataDirError, write_atomically

LIFETIME = timedelta(hours=1)
REVOKED = "revoked"
ADVICE = f"Get a new one with `{MANAGE} cluster join-token` on a host of the cluster."
_FORM = re.compile(r"([0-9a-f]{32})\.([0-9a-f]{64})@((?:[\w.-]+|\[[0-9a-f:]+\]):\d{1,5})", re.ASCII)


@dataclass(frozen=True)
class JoinToken:
    """The token with which a new host joins.

    `fingerprint` is the SHA-256 of the authority's certificate file, and `agent` is the `host:port` of the issuing
    host's agent.
    """

    secret: str = field(repr=False)
    fingerprint: str
    agent: str

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """Returns the token that `str` has written. Raises DataDirError unless the text has that form."""
        if not (match := _FORM.fullmatch(text.strip())):
            raise DataDirError(f"This is not a join token, or only a part of one. {ADVICE}")
        return cls(*match.groups())

    def __str__(self) -> str:
        return f"{self.secret}.{self.fingerprint}@{self.agent}"


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def issue(data_dir: DataDir, lifetime: timedelta = LIFETIME) -> JoinToken:
    """Returns a token with which any number of hosts can join until it expires."""
    host = data_dir.require_host()
    secret = secrets.token_hex(16)
    _folder(data_dir).mkdir(mode=0o700, exist_ok=True)
    write_atomically(_folder(data_dir) / digest(secret), (datetime.now(UTC) + lifetime).isoformat())
    return JoinToken(secret, digest(data_dir.ca_file.read_text()), host.at(host.agent_port))


def instructions(token: JoinToken, lifetime: timedelta = LIFETIME) -> str:
    """Returns the text that tells the user how to join with this token."""
    minutes = f"{lifetime / timedelta(minutes=1):g} minutes"
    return f"To add a host, run this on it within {minutes}. Keep the token secret.\n  {MANAGE} join {token}"


def revoke_all(data_dir: DataDir) -> int:
    """Revokes all tokens that this host has issued, and returns their number."""
    for file in (files := list(_folder(data_dir).glob("*"))):
        write_atomically(file, REVOKED)
    return len(files)


def check(data_dir: DataDir, secret: str) -> None:
    """Raises DataDirError with the reason unless the secret is that of a valid token."""
    file = _folder(data_dir) / digest(secret)
    if not file.exists():
        raise DataDirError(f"The join token is wrong. {ADVICE}")
    if (text := file.read_text()) == REVOKED:
        raise DataDirError(f"The join token was revoked. {ADVICE}")
    if (expiry := datetime.fromisoformat(text)) <= datetime.now(UTC):
        raise DataDirError(f"The join token expired at {expiry:%Y-%m-%d %H:%M:%S} UTC. {ADVICE}")


def _folder(data_dir: DataDir) -> Path:
    """Returns the folder with a file for each token. The file is named by the secret's hash, and holds the expiry or
    REVOKED.
    """
    return data_dir.path / "join-tokens"
