"""Follows the serial numbers of the revoked certificates, which are in a system table.

*Invariants*: a node only adds to its set of revocations, and keeps a copy in a file. So they still hold when the table
cannot be read for lack of a majority, or when older rows are restored. After a start, the node admits applications only
once it has read the table.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.authorization.ownership import SYSTEM_USER
from nodes.gateway.gateway import Gateway
from nodes.gateway.tasks import deadline_after
from nodes.storage.files import FileSystem
from txstore.errors import AuthenticationFailed, StoreError
from txstore.protocol.applications import CREDENTIALS_TABLE
from txstore.protocol.credentials import Certificate, CredentialRole
from txstore.protocol.handshake import TemporaryRefusal
from txstore.protocol.requests import Reply, Request, Statement

POLL_TICKS = 1_000 // TICK_MS
TIMEOUT_MS = 30_000
# The table's shard key `part` is always 0, which keeps all its rows on one shard.
QUERY = f"SELECT serial FROM {CREDENTIALS_TABLE} WHERE part = 0 AND is_revoked"

log = logging.getLogger("txstore.node")


class Revocations:
    """Knows which certificates are revoked. The transport calls `check`, and `tick` reads the table once a second.

    `file` is the node's own copy, with one serial number in each line.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._serials: set[str] = set(file.read_text(errors="replace").split()) if file.exists() else set()
        self._saved_count = len(self._serials)
        self._is_loaded = False
        self._is_reading = False

    def check(self, certificate: Certificate) -> None:
        """Raises AuthenticationFailed if the certificate is revoked, and TemporaryRefusal if that is not known yet."""
        if certificate.serial in self._serials:
            holder = f"the {certificate.role} {certificate.name}"
            raise AuthenticationFailed(f"the certificate of {holder} was revoked: get a new one")
        if certificate.role == CredentialRole.APPLICATION and not self._is_loaded:
            raise TemporaryRefusal("the node has not yet read which credentials are revoked; that needs a majority")

    def tick(self, gateway: Gateway) -> None:
        """Starts a read of the table if one is due. Until the first has succeeded, one is always due."""
        if self._is_reading:
            return
        if not self._is_loaded:  # the table may have been created while this node was down
            self._is_reading = True
            deadline = deadline_after(gateway.host.now, TIMEOUT_MS)
            gateway.rpc.refresh_catalog(deadline, lambda error: self._on_reply(error) if error else self._read(gateway))
        elif gateway.host.now % POLL_TICKS == 0:
            self._is_reading = True
            self._read(gateway)

    def _read(self, gateway: Gateway) -> None:
        # Without the table, nothing has been revoked yet.
        if gateway.catalog.table(CREDENTIALS_TABLE) is None:
            self._is_reading = False
            self._is_loaded = True
        else:
            request = Request([Statement(QUERY)], TIMEOUT_MS, read_only=True)
            gateway.submit(request, SYSTEM_USER, False, b"", lambda txn: None, self._on_reply)

    def _on_reply(self, reply: Reply | StoreError) -> None:
        self._is_reading = False
        if isinstance(reply, StoreError):
            return
        # The gateway may hold the results in encoded form, so they are read as a client would.
        (result,) = msgspec.msgpack.decode(msgspec.msgpack.encode(reply), type=Reply).results
        self._serials.update([str(row[0]) for row in result.rows])
        self._is_loaded = True
        if len(self._serials) > self._saved_count:
            with suppress(OSError):  # if the disk is full, the next poll tries again
                self._save()

    def _save(self) -> None:
        """Replaces the file atomically and durably."""
        temporary = self._file.with_suffix(".new")
        with temporary.open("w") as file:
            file.write("\n".join(sorted(self._serials)))
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(self._file)
        FileSystem().sync_directory(self._file.parent)
        self._saved_count = len(self._serials)
        log.info("%d certificates are revoked", self._saved_count)
