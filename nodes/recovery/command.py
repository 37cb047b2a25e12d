"""Implements `python -m nodes recover`: rebuilds a copy of the node's data, reports the loss, asks, and installs it."""

from __future__ import annotations

import os
import secrets
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import apsw
from msgspec.structs import replace

from nodes.core.bootstrap import BootCount, Bootstrapped, ClusterIdentity, Incarnation
from nodes.messages import NODE_CODE, FormatMarker, RecoveryPoint, encode_record
from nodes.recovery import files
from nodes.recovery.survivor import Survivor, Unrecoverable
from nodes.runtime.config import Config
from nodes.runtime.node import open_store
from nodes.runtime.upgrade import DataTooOld, check_upgradable
from nodes.storage.files import FileSystem
from nodes.storage.stores import SqliteStores
from txstore.errors import AuthenticationFailed, Corrupt, ReplicaStopped, StoreError
from txstore.protocol import ids

Address = tuple[str, int]
SHOWN_TXNS = 10
REPORT = "lost-transactions.txt"
USE_BACKUP = "Try another survivor, or restore a backup into a new cluster (docs/how-to/backups.md)."


class Refused(Exception):
    """The recovery must not happen now."""


class Recovery:
    """One run of the command `recover` on a stopped node.

    `status_at(address)` asks a node for its status, and raises StoreError if that fails. If it `asks`, the operator
    must confirm the loss. Each sequence skips `skipped_values`, which the lost nodes may have handed out.
    """

    def __init__(
        self, config: Config, status_at: Callable[[Address], Mapping[str, Any]], asks: bool, skipped_values: int
    ) -> None:
        self._config = config
        self._status_at = status_at
        self._asks = asks
        self._skipped_values = skipped_values
        self._name = ids.node_name(config.node)

    def run(self) -> int:
        """Recovers the node, and prints the result. Returns the exit status: 0 if it is now its cluster's only node,
        else 1.
        """
        try:
            lock = FileSystem().lock(self._config.data)
        except BlockingIOError:
            return _fail(f"{self._name} is running, or is being recovered: stop it first. Nothing was changed.")
        try:
            self._recover()
        except Refused as error:
            return _fail(f"{error} Nothing was changed.")
        except DataTooOld:
            return _fail(f"The data of {self._name} is too old, and is unchanged: use the version that wrote it.")
        except (Unrecoverable, Corrupt, ReplicaStopped) as error:
            return _fail(f"The cluster cannot be rebuilt from {self._name}: {error}. Nothing was changed. {USE_BACKUP}")
        except (OSError, StoreError, apsw.Error) as error:
            advice = "The old data is kept. Run the command again; it needs room for a copy of that data."
            return _fail(f"The recovery has failed: {error}. {advice}")
        finally:
            files.discard(self._config.data)
            os.close(lock)
        return 0

    def _recover(self) -> None:
        data = self._config.data
        if files.install(data):
            print(f"Finished the interrupted recovery. The old data is in {data / files.ARCHIVE_PREFIX}*.")
            return
        if self._config.removed_file.exists():
            raise Refused(f"{self._name} was removed from its cluster, which has continued without it.")
        records = files.copy(data)
        own_records = {type(record): record for record in records.pop(NODE_CODE, [])}
        if Bootstrapped not in own_records:
            raise Unrecoverable("it has no data of a cluster")
        identity: ClusterIdentity = own_records[ClusterIdentity]
        with closing(SqliteStores(data / files.REBUILDING / "engines", open_store)) as stores:
            check_upgradable(own_records, data / files.REBUILDING / "engines")  # SqliteStores has deleted stale files
            survivor = Survivor(
                self._config.node, identity, own_records.get(RecoveryPoint, RecoveryPoint()), records, stores
            )
            if not survivor.others:
                print(f"{self._name} is already the only node of its cluster, so there is nothing to rebuild.")
                return
            self._check_silent(survivor, identity)
            rebuilt = survivor.rebuild(time.time_ns() // 1_000_000, self._skipped_values)
        # The new id extends the old one, so whoever meets both can tell which cluster was rebuilt from which.
        successor = replace(identity, cluster_id=identity.cluster_id + secrets.token_bytes(4))
        new_records = (own_records[Incarnation], own_records[BootCount], successor, Bootstrapped(), FormatMarker())
        files.write_journal(data, [*(encode_record((NODE_CODE, record)) for record in new_records), *rebuilt.records])
        archive = self._report(survivor, rebuilt.lost, f"{files.ARCHIVE_PREFIX}{successor.cluster_id[-4:].hex()}")
        if self._asks:
            _confirm()
            self._check_silent(survivor, identity)  # a node may have returned while the operator was deciding
        files.commit(data)
        files.install(data)
        print(f"Rebuilt the cluster as {successor.cluster_id.hex()}. The old data and {REPORT} are in {archive}.")

    def _check_silent(self, survivor: Survivor, identity: ClusterIdentity) -> None:
        """Raises Refused if any other node of the cluster still answers, or if the cluster was already rebuilt.

        One answering node is enough, even if the two are no majority. It may form a majority with nodes that joined
        without this one's knowledge, and the old cluster would then run beside the rebuilt one.
        """
        joined = {descriptor.node: (descriptor.host, descriptor.port) for descriptor in survivor.membership.joined}
        addresses = self._config.nodes | joined | self._config.joined
        for node in survivor.others:
            where = "{}:{}".format(*addresses[node])
            try:
                status = self._status_at(addresses[node])
            except AuthenticationFailed as error:
                raise Refused(f"A node may still run at {where} ({error}): repair or stop it.") from error
            except StoreError:
                continue
            cluster_id = bytes.fromhex(status["cluster_id"])
            if ids.is_rebuilt_from(cluster_id, identity.cluster_id):
                raise Refused(f"The cluster was already rebuilt, and runs at {where}: join it as a new host.")
            if cluster_id == identity.cluster_id:
                raise Refused(
                    f"n{status['node']} still answers at {where}. If the remaining nodes are a majority, start them all"
                    " and replace the lost ones, which loses nothing. Otherwise stop them all, and try again."
                )

    def _report(self, survivor: Survivor, lost: dict[bytes, int], archive: str) -> Path:
        """Prints what will be lost, and saves it in the folder `archive`, which will also get the old data. Returns
        that folder's final path.

        `lost` maps transaction ids to their commit timestamps, or to 0 if the outcome is unknown.
        """
        # The commits come first, by timestamp, and then the transactions whose outcome is unknown (0).
        ordered = sorted(lost, key=lambda txn: (not lost[txn], lost[txn], txn))
        lines = [f"{ids.to_text(txn)}  {_time(lost[txn]) if lost[txn] else 'outcome unknown'}" for txn in ordered]
        summary = [
            f"{self._name} has every transaction up to {_time(survivor.ts)} (timestamp {survivor.ts}).",
            "All later transactions will be lost, even if they were acknowledged.",
            f"{self._name} knows of {len(lost)} such transactions. The other nodes may have committed more.",
        ]
        report = self._config.data / files.REBUILDING / archive / REPORT
        report.parent.mkdir()
        report.write_text("".join(f"{line}\n" for line in summary + lines))
        print(*summary, *(f"  {line}" for line in lines[:SHOWN_TXNS]), sep="\n")
        if len(lines) > SHOWN_TXNS:
            print(f"  and {len(lines) - SHOWN_TXNS} more, which {REPORT} will list")
        others = ", ".join(map(ids.node_name, survivor.others))
        print(f"These nodes do not answer, and will be shut out for good: {others}.")
        print("Make sure that they are down, and not only cut off from this host.")
        return self._config.data / archive


def _confirm() -> None:
    try:
        answer = input("Rebuild the cluster? Type yes: ")
    except (EOFError, KeyboardInterrupt):
        answer = ""
    if answer.strip() != "yes":
        raise Refused("The answer was not yes.")


def _time(ts: int) -> str:
    """Formats an oracle timestamp, whose bits above the lowest 16 are milliseconds since 1970."""
    return datetime.fromtimestamp((ts >> 16) / 1000, UTC).isoformat(" ", "milliseconds")


def _fail(message: str) -> int:
    print(message, file=sys.stderr)
    return 1
