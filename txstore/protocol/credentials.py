"""Reads a cluster's credentials. Each role has its own secret, in its own file.

A file has one secret per line: the current one, and below it the previous one while that is still accepted. The files
are checked at each handshake, so a change takes effect without a restart.

A dialler proves all its lines, and one line in common is enough (`handshake.py`). So a new secret may reach the
machines in any order, and each machine stops accepting the old one when its line is removed.

*Invariants*: no secret serves two roles. If a file becomes unusable, its previous contents stay in force.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

NODE, CLIENT, OPERATOR = "node", "client", "operator"
# The clients' file was once the only one, and has kept its name.
FILES = {NODE: "node-secret", CLIENT: "cluster-secret", OPERATOR: "operator-secret"}
MIN_SECRET_BYTES = 16

Secrets = Mapping[str, bytes]  # role -> the contents of its file


@dataclass(frozen=True)
class Credential:
    """Holds a client's role, and a function that returns its current secrets."""

    role: str
    read: Callable[[], bytes]

    @classmethod
    def load(cls, role: str, secret: bytes | str | Path) -> Credential:
        """Takes a secret, or a file that is reread when it changes. Raises ValueError or OSError if it is unusable."""
        if isinstance(secret, Path):
            return cls(role, SecretFile(secret).read)
        text = secret.encode() if isinstance(secret, str) else secret
        if not parse_secrets(text):
            raise ValueError("a secret must not be empty")
        return cls(role, lambda: text)


def parse_secrets(text: bytes) -> list[bytes]:
    """Returns the secrets in a file's contents, the current one first."""
    return [line.strip() for line in text.splitlines() if line.strip()]


class SecretFile:
    """Follows a file of secrets. The constructor raises ValueError or OSError if the file is unusable."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._last_stat = self._stat()
        self._text = self._load()

    def read(self) -> bytes:
        """Returns the file's latest usable contents."""
        try:
            if (stat := self._stat()) != self._last_stat:
                self._text, self._last_stat = self._load(), stat
        except (OSError, ValueError):  # it is being replaced, perhaps by hand
            pass
        return self._text

    def _stat(self) -> tuple[int, int, int]:
        found = os.stat(self._path)
        return found.st_ino, found.st_mtime_ns, found.st_size

    def _load(self) -> bytes:
        text = self._path.read_bytes().strip()
        if min(map(len, parse_secrets(text)), default=0) < MIN_SECRET_BYTES:
            raise ValueError(f"{self._path}: a secret must have at least {MIN_SECRET_BYTES} bytes")
        return text


class NodeCredentials:
    """Follows the files of all roles, for a node. The constructor raises ValueError or OSError if one is unusable."""

    def __init__(self, folder: Path) -> None:
        self._files = {role: SecretFile(folder / name) for role, name in FILES.items()}
        for one, other in combinations(self._files, 2):
            if set(parse_secrets(self._files[one].read())) & set(parse_secrets(self._files[other].read())):
                raise ValueError(f"{folder}: {FILES[one]} and {FILES[other]} have a secret in common")

    def read(self) -> Secrets:
        return {role: file.read() for role, file in self._files.items()}
