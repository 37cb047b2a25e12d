"""Implements `python -m nodes recover` and `python -m nodes offer` (docs/how-to/lost-majority.md).

A recovery runs on one survivor, which will lead the rebuilt cluster. It takes these steps:

1. It finds the other survivors: stopped nodes on this host, and those that other hosts offer (offer.py).
2. It copies the best replica of each group (rebuild.py), reports what will be lost, and asks.
3. It rewinds the copies. Or it empties them, runs the node on them, and has the archive restored.
4. It installs the result (files.py), and makes the other survivors empty members.

*Invariant*: no node's data changes before step 4. A run that is interrupted within that step is finished by the next.
"""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

import apsw
import msgspec
from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.bootstrap import BootCount, Bootstrapped, ClusterIdentity, Incarnation, initial_configurations
from nodes.core.membership import Configuration, ReplicaAdded, ReplicaRemoved
from nodes.core.oracle import at_ms
from nodes.messages import NODE_CODE, FormatMarker, RecoveryPoint, encode_record
from nodes.parent_death import die_with_parent
from nodes.recovery import files
from nodes.recovery.files import LocalFiles, NewStart, NodeFiles
from nodes.recovery.offer import OfferServer, RemoteFiles
from nodes.recovery.rebuild import Rebuild
from nodes.recovery.report import LossReport
from nodes.recovery.survivor import Survivor, UnusableReplica
from nodes.runtime.config import UNSTARTED, Config
from nodes.runtime.node import open_store
from nodes.runtime.upgrade import DataTooOld, check_upgradable
from nodes.storage.files import FileSystem
from nodes.storage.stores import SqliteStores
from txstore.errors import AuthenticationFailed, Corrupt, ReplicaStopped, StoreError
from txstore.protocol import ids
from txstore.protocol.ids import node_names
from txstore.protocol.revoked_access import ARCHIVE_LEAD_MS, LaterAccess

Address = tuple[str, int]
POLL_S = 0.2
START_S = 120.0  # the node into which the archive is restored has this long to start
OFFER = "`txstore recover --offer`"
JOIN_ANEW = "move this host's data directory aside, and run `txstore join`"
OTHER_WAYS = (
    "Run the command on another survivor, or create a new cluster and run `txstore restore` (docs/how-to/backups.md)."
)


class Refused(Exception):
    """The recovery must not happen now. The message says what to do."""


class Source(StrEnum):
    """Says where the rebuilt cluster gets its data. BEST leaves the choice to the recovery."""

    BEST = "best"
    SURVIVORS = "survivors"
    ARCHIVE = "archive"


@dataclass(frozen=True)
class Options:
    """Holds the choices for a recovery.

    If it `asks`, the operator must confirm the loss. Each sequence skips `skipped_values`, which the lost nodes may
    have handed out. `archived` has the last timestamp that the archive can restore, by cluster id in hexadecimal.
    `unarchived` has the number of commits that the archivers have counted after that.
    `archived_access` has the changes of access in the archive's last ARCHIVE_LEAD_MS.
    `restore_command` restores the archive into the running node, and gets the options `--cluster`, `--time` and
    `--for-recovery`.
    `serve_command` runs the node, and gets the option `--alone`.
    """

    asks: bool
    skipped_values: int
    source: Source = Source.BEST
    archived: Mapping[str, int] = field(default_factory=dict)
    unarchived: Mapping[str, int] = field(default_factory=dict)
    archived_access: Mapping[str, LaterAccess] = field(default_factory=dict)
    restore_command: Sequence[str] = ()
    serve_command: Sequence[str] = ()


def offer(configs: Sequence[Config]) -> int:
    """Offers the files of these stopped nodes until a recovery has made them members. Returns the exit status."""
    try:
        with _locked(configs), ExitStack() as cleanup:
            waiting = [config for config in configs if not files.install(config.data)]
            servers = [cleanup.enter_context(OfferServer(config)) for config in waiting]
            for server in servers:
                threading.Thread(target=server.serve_forever, daemon=True).start()
                cleanup.callback(server.shutdown)
            if servers:
                names = node_names(config.node for config in waiting)
                print(f"Offering the data of {names}. Leave this running, and run `txstore recover` on one other host.")
                print("If that ends without saying that each of them stays a member, stop this with Ctrl-C.")
            sys.stdout.flush()
            for server in servers:
                server.has_rejoined.wait()
    except (Refused, OSError) as error:
        return _fail(f"The data cannot be offered: {error}")
    except KeyboardInterrupt:
        return _fail("Stopped. Offer the data again before a recovery begins.")
    print(f"The cluster was rebuilt with {node_names(config.node for config in configs)}. The old data is kept.")
    return 0


class Recovery:
    """One run of the command `recover`.

    `configs` are those of the stopped survivors on this host, and the first will lead the rebuilt cluster.
    `status_at(address)` asks a node for its status, and raises StoreError if that fails.
    """

    def __init__(
        self, configs: Sequence[Config], status_at: Callable[[Address], Mapping[str, Any]], options: Options
    ) -> None:
        self._configs = configs
        self._config = configs[0]
        self._data = configs[0].data
        self._status_at = status_at
        self._options = options
        self._name = ids.node_name(self._config.node)
        self._addresses = self._config.nodes | self._config.joined
        self._files: dict[int, NodeFiles] = {}  # of each survivor

    def run(self) -> int:
        """Recovers the cluster, and prints the result. Returns the exit status: 0 if the survivors can start."""
        try:
            with _locked(self._configs):
                try:
                    return 0 if self._recover() else 1
                finally:
                    files.discard(self._data)
        except Refused as error:
            return _fail(f"{error} Nothing was changed.")
        except DataTooOld:
            return _fail("The data is too old, and is unchanged: use the version that wrote it.")
        except (Corrupt, ReplicaStopped) as error:
            return _fail(f"The cluster cannot be rebuilt on {self._name}: {error}. Nothing was changed. {OTHER_WAYS}")
        except (OSError, StoreError, apsw.Error) as error:
            return _fail(f"The recovery has failed: {error}. The old data is kept. Run the command again.")
        except KeyboardInterrupt:
            return _fail("Stopped. The old data is kept. Run the command again.")

    def _recover(self) -> bool:
        """Rebuilds the cluster, or finishes an earlier run. Returns False if a survivor has failed to rejoin."""
        interrupted = [config.node for config in self._configs if files.install(config.data)]
        if interrupted:
            print(f"Finished the interrupted recovery. The old data is in {self._data / files.ARCHIVE_PREFIX}*.")
        with closing(SqliteStores(files.begin(self._data), open_store)) as stores:
            survivors, system = self._find_survivors(stores)
            identity = survivors[0].identity
            # A second recovery would shut out the members that are not offered now, and gain nothing.
            if (self._data / UNSTARTED).exists():
                print(f"The cluster is already rebuilt, and {self._name} has not run since.")
                if absent := sorted(set(system.members.all).difference(survivor.node for survivor in survivors)):
                    print(
                        f"Warning: there is no offer of {node_names(absent)}. Unless that has ended with the words `The"
                        f" cluster was rebuilt`, run {OFFER} there again, and then this command here."
                    )
                return self._admit(survivors[1:], identity, system)
            # Members with an older cluster id have missed the end of an earlier recovery.
            outdated = [survivor for survivor in survivors if survivor.identity.cluster_id != identity.cluster_id]
            if interrupted or any(survivor.node in system.members.all for survivor in outdated):
                return self._admit(outdated, identity, system)
            survivors = [survivor for survivor in survivors if survivor.identity.cluster_id == identity.cluster_id]
            self._check_room(survivors)
            rebuild = Rebuild(survivors, stores)
            if not _lost_nodes(rebuild) and self._options.source != Source.ARCHIVE:
                print(f"All members are here ({node_names(rebuild.members)}), so there is nothing to rebuild.")
                print("If some cannot start, name only the others. If none can, add `--from archive`.")
                return True
            uses_archive, report = self._confirm_loss(rebuild, identity)
            clock_ms = time.time_ns() // 1_000_000
            later = rebuild.later_access(report.ts) if uses_archive else LaterAccess()
            if uses_archive:
                records = rebuild.start_empty(clock_ms, report.ts)
            else:
                archived = self._options.archived_access.get(identity.cluster_id.hex())
                records = rebuild.rewind(clock_ms, self._options.skipped_values, archived)
            system = rebuild.system_configuration()
        # The new id extends the old one, so whoever meets both can tell which cluster was rebuilt from which.
        successor = replace(identity, cluster_id=identity.cluster_id + secrets.token_bytes(4))
        start = _new_start(survivors[0], successor, system, records)
        files.write_journal(self._data, start.records)
        if uses_archive:
            self._restore(identity, successor, report.ts, later)
            self._check_silent(rebuild, identity)  # a restore may take hours
        files.commit(self._data, start, report.full_text())
        files.install(self._data)
        archive = self._data / f"{files.ARCHIVE_PREFIX}{start.label}"
        print(f"Rebuilt the cluster as {successor.cluster_id.hex()}. The old data and {files.REPORT} are in {archive}.")
        return self._admit(survivors[1:], successor, system)

    # -- the survivors

    def _find_survivors(self, stores: SqliteStores) -> tuple[list[Survivor], Configuration]:
        """Returns the survivors, this node first, and the members of `s0` as this node knows them.

        Each survivor's `s0` may name further nodes, which have joined later.
        """
        unread: dict[int, NodeFiles] = {config.node: LocalFiles(config.data) for config in self._configs}
        tried = set(unread)
        survivors: list[Survivor] = []
        systems: list[Configuration] = []
        while unread:
            node = next(iter(unread))
            self._files[node] = unread.pop(node)
            if (survivor := self._read(node, stores, survivors[0].identity if survivors else None)) is not None:
                survivors.append(survivor)
                systems.append(_system_configuration(survivor, stores))
                membership = systems[-1].members.membership
                tried.update(membership.removed)
                joined = {descriptor.node: (descriptor.host, descriptor.port) for descriptor in membership.joined}
                self._addresses = joined | self._addresses
            for other in sorted(self._addresses.keys() - tried):
                tried.add(other)
                with suppress(OSError):  # `_check_silent` finds out whether something else answers there
                    unread[other] = RemoteFiles(self._config, other, self._addresses[other])
        return survivors, systems[0]

    def _read(self, node: int, stores: SqliteStores, leading: ClusterIdentity | None) -> Survivor | None:
        """Reads a node's journal. `leading` is the identity that the first survivor has, or None for that one.

        Any other node is left out with a warning if its journal is unusable.
        """
        try:
            records = files.read_journal(self._files[node], self._data)
            own_records = {type(record): record for record in records.get(NODE_CODE, [])}
            if Bootstrapped not in own_records:
                raise Corrupt("it has no data of a cluster")
            identity: ClusterIdentity = own_records[ClusterIdentity]
            if leading and ids.is_rebuilt_from(identity.cluster_id, leading.cluster_id):
                raise Refused(
                    f"The cluster was already rebuilt with n{node}. To finish that, repeat the same `recover` on the"
                    f" same host, with {OFFER} on the others. If the new cluster has run, {JOIN_ANEW}."
                )
            if leading and not leading.cluster_id.startswith(identity.cluster_id):
                raise Corrupt("it belongs to another cluster")
        except Corrupt as error:
            if leading is None:
                raise
            print(f"Warning: n{node} counts as lost: {error}.")
            return None
        point = own_records.get(RecoveryPoint, RecoveryPoint())
        return Survivor(node, identity, point, records, partial(self._copy_store, node, set(own_records), stores))

    def _copy_store(self, node: int, record_types: set[type], stores: SqliteStores, group: str) -> None:
        """Copies a node's store to `stores`. `record_types` are those of the node's own journal records."""
        path = stores.path_for(group)
        for name in files.store_files(self._files[node].sizes(), group):
            self._files[node].copy(name, Path(f"{path}-wal") if name.endswith("-wal") else path)
        check_upgradable(record_types, [path] if group[0] == "s" and path.exists() else [])

    def _check_room(self, survivors: list[Survivor]) -> None:
        """Raises Refused unless this node's disk has room for a store of every group."""
        sizes: dict[str, int] = {}
        for survivor in survivors:
            listing = self._files[survivor.node].sizes()
            for group in survivor.replicas():
                sizes[group] = max(sizes.get(group, 0), sum(files.store_files(listing, group).values()))
        needed_bytes = sum(sizes.values())
        free_bytes = shutil.disk_usage(self._data).free
        if needed_bytes > free_bytes:
            raise Refused(
                f"One copy of all groups needs {needed_bytes / 1e6:,.0f} MB, but {self._data} has only"
                f" {free_bytes / 1e6:,.0f} MB free. Move that folder to a larger disk, and link to it. {OTHER_WAYS}"
            )

    def _check_silent(self, rebuild: Rebuild, identity: ClusterIdentity) -> None:
        """Raises Refused if a node that counts as lost still answers, or if the cluster was already rebuilt.

        One answering node is enough, even if it has no majority with the survivors. It may have one with nodes that
        joined without their knowledge, and the old cluster would then run beside the rebuilt one.

        A survivor whose offer has ended must be silent too, because the report lacks what it commits from then on.
        """
        offers = {node: remote for node, remote in self._files.items() if isinstance(remote, RemoteFiles)}
        # An offer answers at its node's port, so that node does not run.
        stopped = {node for node, remote in offers.items() if remote.is_offered()}
        suspects = sorted({*_lost_nodes(rebuild), *offers} - stopped)
        with ThreadPoolExecutor(len(suspects) or 1) as threads:  # each silent node takes the whole timeout
            answers = {node: threads.submit(self._status_at, self._addresses[node]) for node in suspects}
        for node, answer in answers.items():
            where = "{}:{}".format(*self._addresses[node])
            try:
                status = answer.result()
            except AuthenticationFailed as error:
                raise Refused(f"A node may still run at {where} ({error}): repair or stop it.") from error
            except StoreError:
                continue
            cluster_id = bytes.fromhex(status["cluster_id"])
            if ids.is_rebuilt_from(cluster_id, identity.cluster_id):
                raise Refused(f"The cluster was already rebuilt, and runs at {where}: {JOIN_ANEW}.")
            if cluster_id == identity.cluster_id:
                raise Refused(
                    f"n{status['node']} still answers at {where}. If every group still has a majority, start all nodes"
                    f" and replace the lost ones, which loses nothing. Otherwise stop them all, run {OFFER} on the"
                    " other hosts, and try again."
                )

    def _admit(self, survivors: list[Survivor], identity: ClusterIdentity, system: Configuration) -> bool:
        """Makes those survivors empty members of the rebuilt cluster that `s0` has as members. Returns whether all of
        them have rejoined.
        """
        have_rejoined = True
        if strangers := sorted(self._files.keys() - set(system.members.all)):
            print(f"No members any more: {node_names(strangers)}. Stop their offers with Ctrl-C, and join them anew.")
        for survivor in [survivor for survivor in survivors if survivor.node in system.members.all]:
            name = ids.node_name(survivor.node)
            # It has no replica but an empty one of `s0`, from which it learns of the others.
            changes = {group: ReplicaRemoved(0) for group in initial_configurations(identity)}
            records = [
                encode_record((ids.group_code(group), change))
                for group, change in (changes | {SYSTEM_SHARD: ReplicaAdded(*system)}).items()
            ]
            try:
                self._files[survivor.node].rejoin(_new_start(survivor, identity, system, records))
            except OSError as error:
                have_rejoined = False
                print(
                    f"Warning: {name} has not rejoined ({error}). Before you start any node, run {OFFER} there again,"
                    " and then this command here. Or give it up, and replace it like a lost node."
                )
            else:
                print(f"{name} stays a member, and gets its replicas again once it runs.")
        return have_rejoined

    # -- the decision

    def _confirm_loss(self, rebuild: Rebuild, identity: ClusterIdentity) -> tuple[bool, LossReport]:
        """Chooses the source, reports the loss, and asks. Returns whether to use the archive, or raises Refused."""
        self._check_silent(rebuild, identity)
        archived_ts = self._options.archived.get(identity.cluster_id.hex(), 0)
        uses_archive = self._options.source == Source.ARCHIVE
        if self._options.source == Source.BEST and archived_ts:
            uses_archive = bool(rebuild.obstacle) or archived_ts > rebuild.ts + at_ms(ARCHIVE_LEAD_MS)
        lost_names = node_names(_lost_nodes(rebuild))
        if uses_archive and not archived_ts:
            raise Refused(f"The archive has no backup of the cluster {identity.cluster_id.hex()}: check --archive.")
        if rebuild.obstacle and not uses_archive:
            reasons = "; ".join([rebuild.obstacle, *rebuild.warnings])
            raise Refused(
                f"The cluster cannot be rebuilt from {node_names(rebuild.members)} alone: {reasons}. If one of"
                f" {lost_names} still has its disk, run {OFFER} there, and try again. If there are backups, run"
                " `txstore recover --archive LOCATION`. With neither, that data is lost: create a new cluster with"
                " `txstore init` or `up` in an empty data directory."
            )
        unarchived_commits = self._options.unarchived.get(identity.cluster_id.hex(), 0)
        report = LossReport(rebuild, uses_archive, archived_ts, unarchived_commits)
        print(report.short_text())
        if rebuild.has_majorities():
            print("The survivors are a majority of every group. If you can start them instead, nothing is lost.")
        if lost_names:
            print(f"These nodes neither answer nor offer their data, and will be shut out for good: {lost_names}.")
            print(f"Make sure that they are down, and not only cut off. If one has its disk, run {OFFER} there first.")
        if self._options.asks:
            _ask()
            self._check_silent(rebuild, identity)  # a node may have returned while the operator was deciding
        return uses_archive, report

    # -- the archive

    def _restore(self, old: ClusterIdentity, new: ClusterIdentity, ts: int, later: LaterAccess) -> None:
        """Runs the node on the empty stores in `rebuilding`, and has the archive restored into it as of `ts`.

        `later` is what the survivors know of the access after that.

        The restore may still fail, so nobody else may meet this node. An application would see half of the data and
        lose its commits, and a node of the old cluster would shut itself out for good.
        """
        work = self._data / files.REBUILDING
        if self._config.revoked_file.exists():
            shutil.copy(self._config.revoked_file, work)
        with socket.create_server(("127.0.0.1", 0)) as probe:  # the system chooses a free port
            address: Address = probe.getsockname()
        where = "{}:{}".format(*address)
        end_with_us = partial(die_with_parent, os.getpid())
        print("Restoring the archive.", flush=True)
        with (work / "log").open("wb") as log:
            command = [*self._options.serve_command, "--alone", str(work), str(address[1])]
            node = subprocess.Popen(command, stdout=log, stderr=log, preexec_fn=end_with_us)
        try:
            deadline = time.monotonic() + START_S
            while not self._serves(address, new):
                if node.poll() is not None or time.monotonic() > deadline:
                    raise Refused(f"{self._name} does not start:\n{(work / 'log').read_text()[-2_000:]}\n{OTHER_WAYS}")
                time.sleep(POLL_S)
            command = [*self._options.restore_command, f"--cluster={old.cluster_id.hex()}", f"--time={ts}"]
            with tempfile.NamedTemporaryFile(dir=work) as file:
                Path(file.name).write_bytes(msgspec.json.encode(later))
                command.append(f"--for-recovery={file.name}")
                status = subprocess.call(command, env=os.environ | {"TXSTORE_NODES_AT": where}, preexec_fn=end_with_us)
            if status:
                raise Refused(f"The archive could not be restored. Remove the cause, and try again. {OTHER_WAYS}")
        finally:
            node.terminate()
            node.wait()

    def _serves(self, address: Address, identity: ClusterIdentity) -> bool:
        """Returns whether the node at the address belongs to this cluster, and leads all its groups."""
        try:
            status = self._status_at(address)
        except StoreError:
            return False
        return status["cluster_id"] == identity.cluster_id.hex() and all(group["leader"] for group in status["groups"])


@contextmanager
def _locked(configs: Sequence[Config]) -> Iterator[None]:
    """Locks the nodes' folders. Raises Refused if a node is running, or was removed."""
    with ExitStack() as cleanup:
        for config in configs:
            name = ids.node_name(config.node)
            try:
                cleanup.callback(os.close, FileSystem().lock(config.data))
            except BlockingIOError:
                raise Refused(f"{name} is running, or is being recovered: stop it first.") from None
            if config.removed_file.exists():
                raise Refused(
                    f"{name} was removed from its cluster, which has continued without it: use the other survivors."
                )
        yield


def _system_configuration(survivor: Survivor, stores: SqliteStores) -> Configuration:
    """Returns the newest members of `s0` that a survivor knows. It leaves nothing in `stores`."""
    first = survivor.replicas().get(SYSTEM_SHARD)
    if first is None:
        return initial_configurations(survivor.identity)[SYSTEM_SHARD]
    try:
        replica = survivor.open(SYSTEM_SHARD, stores)
    except UnusableReplica:
        return first
    stores.drop(SYSTEM_SHARD, replica.store)
    return replica.configuration


def _lost_nodes(rebuild: Rebuild) -> list[int]:
    """Returns the members that the recovery removes."""
    return [node for node in rebuild.removed if node not in rebuild.membership.removed]


def _new_start(survivor: Survivor, identity: ClusterIdentity, system: Configuration, records: list[bytes]) -> NewStart:
    """Returns a survivor's start in the rebuilt cluster, with these `records` of its groups."""
    own_records = {type(record): record for record in survivor.records[NODE_CODE]}
    kept = (own_records[Incarnation], own_records[BootCount], identity, Bootstrapped(), FormatMarker())
    return NewStart(
        records=[*(encode_record((NODE_CODE, record)) for record in kept), *records],
        label=identity.cluster_id[-4:].hex(),
        removed=list(system.members.membership.removed),
    )


def _ask() -> None:
    try:
        answer = input("Rebuild the cluster? Type yes: ")
    except EOFError, KeyboardInterrupt:
        answer = ""
    if answer.strip() != "yes":
        raise Refused("The answer was not yes.")


def _fail(message: str) -> int:
    print(message, file=sys.stderr)
    return 1
