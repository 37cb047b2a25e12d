"""Wires together a node's journal, transport, bootstrap, driver, clients and clock (docs/architecture/overview.md).

A node recovers from its journal the cluster's identity, every group's records, and two facts about itself. Its
*incarnation* is a random id from its first start, by which others notice if it has lost its data. Its *boot number*
counts its starts. Until the cluster is bootstrapped, it answers clients with *unavailable*.

*Invariants*: the boot number is durable before an id is generated. A failed sync ends the process at once, without
another write. So does an unexpected exception, because a half-finished turn must not continue.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import apsw
import uvloop

from nodes.core.bootstrap import (
    Announce,
    BootCount,
    BootstrapComplete,
    Bootstrapped,
    Bootstrapper,
    ClusterIdentity,
    Incarnation,
    initial_configurations,
)
from nodes.core.engine import Store
from nodes.core.membership import ClusterMembership, Members, descriptor_of
from nodes.core.replicated_log import TICK_MS
from nodes.hangs import send_heartbeat
from nodes.messages import (
    NODE_CODE,
    FormatMarker,
    FormatMarker050,
    RecoveryPoint,
    SegmentBoundaries,
    SegmentBoundary,
    encode_record,
    payloads,
    peer_codec,
    request_codec,
)
from nodes.metrics.endpoint import MetricsEndpoint
from nodes.network.known_nodes import KnownNodes
from nodes.network.transport import Transport
from nodes.recorders.activity import EventKind
from nodes.replicas.compaction import read_records
from nodes.replicas.driver import Driver
from nodes.reports import status
from nodes.reports.fan_out import FanOut
from nodes.reports.metrics import NodeMetrics
from nodes.resources import GcTrigger, SchedulingPolicy, enable_gc
from nodes.runtime.clients import ClientHandler
from nodes.runtime.config import INSTALLING, REBUILT, UNSTARTED, Config, ConfigError
from nodes.runtime.revocations import Revocations
from nodes.runtime.system import SystemEnvironment
from nodes.runtime.ticker import Ticker
from nodes.runtime.upgrade import DataTooOld, check_upgradable
from nodes.storage.files import FileSystem
from nodes.storage.journal import Journal
from nodes.storage.reserve import DiskReserve
from nodes.storage.sqlite.decisions import SqliteDecisions
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.store import SqliteStore
from nodes.storage.stores import SqliteStores
from nodes.workers.fork_server import ForkServer
from nodes.workers.helpers import HelperWatch
from txstore.errors import Corrupt, ReplicaStopped, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import NodeList
from txstore.protocol.placement import DEFAULT_INITIAL_SHARDS
from txstore.protocol.samples import Sample
from txstore.version import VERSION

HAND_OVER_S = 1.0  # a stopping node waits at most this long for others to take over its leaderships
EXIT_NOT_A_MEMBER = 3  # the exit status of a node that no longer belongs to its cluster
REMOVED = "was removed from its cluster: it exits, and its data is no longer needed"
SHUT_OUT = (
    "is shut out, because its cluster was rebuilt from other nodes with `recover`. Its data may have transactions "
    "that were lost then. To use this host again, let it join with an empty data directory"
)
TICKS_PER_SECOND = 1000 // TICK_MS
WATCH_S = 1.0  # how often the helper processes are checked
DISK_TICKS = 5  # how often the disk is checked

log = logging.getLogger("txstore.node")


class Node:
    """One process of the cluster. It owns the journal, the stores and the connections, and passes their events on.

    `driver` runs the replicas and the gateway, and is None until the cluster is bootstrapped. The node serves as its
    `Network`, and as the `FanOutHost`.
    """

    def __init__(self, config: Config, fork_server: ForkServer) -> None:
        self.config = config
        self.node_id = config.node
        self.driver: Driver | None = None
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._env = SystemEnvironment(self._loop, fork_server)
        self._fork_server = fork_server
        self._helpers = HelperWatch(fork_server.pid)
        self._ended: asyncio.Future[int] = self._loop.create_future()
        self._records: dict[int, list[Any]] = {}
        self._peers = KnownNodes(config.nodes, self.call_later, lambda: self._bootstrapper.cluster_identity)
        self.addresses = self._peers.addresses
        self._sync_waiters: list[tuple[int, Callable[[], None]]] = []  # (journal ticket, what to call after its sync)
        self._ticks = 0
        self._journal = Journal(
            config.data,
            on_durable=self._synced,
            on_failure=self._journal_failed,
            segment_bytes=config.constants.segment_bytes,
        )
        if (config.data / REBUILT).exists() or (config.data / INSTALLING).exists():
            raise ConfigError("its recovery was interrupted: run `recover` again, which finishes it")
        if (config.data / UNSTARTED).exists():
            (config.data / UNSTARTED).unlink()
            FileSystem().sync_directory(config.data)
        self._revocations = Revocations(config.revoked_file)
        self._reserve = DiskReserve(config.data)
        self._stores = SqliteStores(config.data / "engines", self._open_store)
        self._fan_out = FanOut(self, lambda: self.driver, self._loop.time)
        self._clients = ClientHandler(
            self._priority_secret,
            lambda: self.driver.gateway if self.driver else None,
            self._fan_out,
            nodes=self._list_nodes,
            sessions=lambda: self.driver.sessions if self.driver else None,
        )
        self._node_list = NodeList(0, config.nodes)

    # -- start

    async def run(self) -> int:
        """Recovers the node, serves until it is stopped, and returns the exit status of the process."""
        self._loop.set_exception_handler(self._on_unhandled_error)
        for signum in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(signum, self._stop)
        self._bootstrapper = self._make_bootstrapper(self._replay())
        started: asyncio.Future[None] = self._loop.create_future()
        self._sync_waiters.append((self._durable_start, lambda: started.set_result(None)))
        await started  # incarnation and boot must be durable before any peer sees them
        self._transport = self._make_transport()
        self._transport.on_removed = self._on_removed
        self._transport.on_rebuilt = self._on_rebuilt
        self._metrics = NodeMetrics(self.node_id, self._boot, self._journal, self._transport, self._env.workers)
        await self._transport.start()
        if self.config.metrics is not None:
            MetricsEndpoint(self.local_metrics, self._loop).start(*self.config.metrics)
        log.info("n%d listens on %s:%d", self.config.node, *self.config.listen)
        if self.node_id not in self.config.nodes and not self._bootstrapper.is_complete:
            log.info("n%d is not an initial node: it asks to join, until an operator adds it", self.node_id)
        if self._bootstrapper.is_complete and self._bootstrapper.cluster_identity is not None:
            self._open(self._bootstrapper.cluster_identity)
        enable_gc()
        self._gc = GcTrigger()
        self._scheduling = SchedulingPolicy()
        Ticker(self._loop, self._tick, lambda: self._journal.ticket, self._metrics.loop_delays).start()
        self._loop.call_later(WATCH_S, self._watch_helpers)
        code = await self._ended
        await self._transport.stop()
        return code

    def _replay(self) -> dict[type, Any]:
        """Fills `_records`, submits a new BootCount to the journal, and returns the newest node record of each type."""
        self._records = read_records(self._journal.replay())
        own_records: dict[type, Any] = {type(record): record for record in self._records.pop(NODE_CODE, [])}
        new_records: list[Any] = []
        if Incarnation not in own_records:  # this is the first start
            new_records += [Incarnation(secrets.token_bytes(16)), FormatMarker()]
        elif FormatMarker not in own_records:  # an earlier version has written the data
            check_upgradable(own_records, self.config.data.glob("engines/s*.db"))
            is_040 = FormatMarker050 not in own_records
            new_records.append(FormatMarker(ids.timestamp_at(datetime.now(UTC)) if is_040 else 0))
        new_records.append(BootCount(own_records[BootCount].count + 1 if BootCount in own_records else 1))
        own_records.update({type(record): record for record in new_records})
        for record in new_records:
            self._journal.append([encode_record((NODE_CODE, record))])
        self._durable_start = self._journal.submit()
        return own_records

    def _make_bootstrapper(self, own_records: dict[type, Any]) -> Bootstrapper:
        """Restores the node's state from the result of `_replay`, and returns the bootstrapper that continues from
        there.
        """
        identity: ClusterIdentity | None = own_records.get(ClusterIdentity)
        if identity is not None:
            self._check_topology(identity)
        self._boot: int = own_records[BootCount].count
        self._incarnation: bytes = own_records[Incarnation].incarnation
        self._marker: FormatMarker = own_records[FormatMarker]
        self._recovery_point: RecoveryPoint = own_records.get(RecoveryPoint, RecoveryPoint())
        self._boundaries: list[SegmentBoundary] = (
            own_records[SegmentBoundaries].boundaries if SegmentBoundaries in own_records else []
        )
        return Bootstrapper(
            me=self.config.node,
            nodes=tuple(sorted(self.config.nodes)),
            incarnation=self._incarnation,
            cluster_identity=identity,
            is_complete=Bootstrapped in own_records,
            new_identity=self._new_identity,
            send=lambda node, message: self.send(node, [(NODE_CODE, message)]),
            save=self._save,
            on_complete=self._open,
            on_refused=self._on_refused,
            membership=lambda: self._peers.membership,
            address=self.config.advertise,
            contacts=tuple(self.config.joined),
            locality=self.config.locality,
        )

    def _check_topology(self, identity: ClusterIdentity) -> None:
        """Raises ConfigError if the configuration contradicts the numbers with which the cluster was bootstrapped."""
        stored = (len(identity.incarnations), identity.shards, identity.replicas)
        configured = (len(self.config.nodes), self.config.shards or identity.shards, self.config.replicas)
        if stored != configured:
            raise ConfigError(f"the data has (nodes, shards, replicas) = {stored}, the configuration {configured}")

    def _new_identity(self, incarnations: dict[int, bytes]) -> ClusterIdentity:
        shards = self.config.shards or DEFAULT_INITIAL_SHARDS
        return ClusterIdentity(secrets.token_bytes(16), incarnations, shards, self.config.replicas)

    def _priority_secret(self) -> bytes:
        identity = self._bootstrapper.cluster_identity
        assert identity is not None, "transactions begin only in a bootstrapped cluster"
        return identity.signing_secret

    def _make_transport(self) -> Transport:
        return Transport(
            node=self.config.node,
            addresses=self.config.nodes | self.config.joined,
            listen=self.config.listen,
            dials=not self.config.is_alone,
            credential=self.config.credential,
            check_revocation=self._revocations.check,
            cluster_id=lambda: (
                self._bootstrapper.cluster_identity.cluster_id if self._bootstrapper.cluster_identity else b""
            ),
            incarnation=self._incarnation,
            decode=peer_codec.decode,
            decode_client=request_codec.decode,
            on_peer_message=self._on_peer_message,
            on_peer_up=self._on_peer_up,
            on_peer_lost=self._on_peer_lost,
            on_client_message=self._clients.receive,
            on_client_lost=self._clients.on_lost,
            log=log,
        )

    def _open(self, identity: ClusterIdentity) -> None:
        """Starts the driver once the cluster is bootstrapped."""
        journal = self._journal
        records = self._records
        self._records = {}
        self.driver = Driver(
            node=self.config.node,
            cluster_identity=identity,
            boot=self._boot,
            records=records,
            stores=self._stores,
            env=self._env,
            journal=journal,
            network=self,
            log=log,
            constants=self.config.constants,
            node_records=lambda: self._node_records(identity),
            boundaries=self._boundaries,
            locality=self.config.locality,
        )
        self.driver.gateway.upgraded_040_ts = self._marker.upgraded_040_ts
        self.driver.recovery_points.start(self._recovery_point)
        log.info("n%d takes part in cluster %s (boot %d)", self.config.node, identity.cluster_id.hex(), self._boot)

    def _open_store(self, group: str, path: Path) -> Store:
        store = open_store(group, path)
        store.report_progress(self._on_store_progress)
        return store

    def _on_store_progress(self) -> None:
        """Keeps a long write to a store, such as that of a schema change, from looking like a failure of the node."""
        if self.driver is not None and threading.get_ident() == self._loop_thread:
            self.driver.on_progress()

    def _node_records(self, identity: ClusterIdentity) -> list[bytes]:
        """Returns the node's own records, which must survive when old journal segments are deleted."""
        own_records = (Incarnation(self._incarnation), BootCount(self._boot), identity, Bootstrapped(), self._marker)
        return [encode_record((NODE_CODE, record)) for record in own_records]

    # -- the driver's Network interface

    def send(self, peer: int, items: list[tuple[int, Any]]) -> None:
        if self._transport.is_connected(peer):
            for payload in payloads(items):
                self._transport.send_now(peer, payload)

    def flush(self) -> None:
        self._transport.flush()

    # -- events

    def on_membership(self, membership: ClusterMembership) -> None:
        """Handles nodes that have joined or were removed, possibly including this one."""
        self._peers.follow(membership, self._transport)
        if self.node_id in membership.removed:
            self._on_removed()

    def _on_removed(self) -> None:
        """Marks the data as that of a removed node, so that it does not start again, and exits after one more tick."""
        self.config.removed_file.touch()
        log.critical("n%d %s", self.node_id, REMOVED)
        if self.driver is not None:
            self.driver.sessions.stop()
        self._loop.call_later(TICK_MS / 1000, self._end, EXIT_NOT_A_MEMBER)

    def _on_rebuilt(self) -> None:
        """Exits for good, because a peer belongs to a cluster that `recover` has rebuilt without this node."""
        if not self._ended.done():
            log.critical("n%d %s", self.node_id, SHUT_OUT)
            self._end(EXIT_NOT_A_MEMBER)
            with suppress(OSError):  # without the mark, it finds out again after its next start
                self.config.removed_file.write_text(SHUT_OUT)

    def members(self) -> dict[str, Members]:
        """Returns the members of every group, as far as this node knows."""
        if self.driver is not None:
            return self.driver.placement.all_members()
        identity = self._bootstrapper.cluster_identity or self._new_identity(dict.fromkeys(self.config.nodes, b""))
        return {name: config.members for name, config in initial_configurations(identity).items()}

    def _list_nodes(self) -> NodeList:
        """Returns the list of nodes for clients. It is the same object until the membership changes, so each is sent
        only once.
        """
        if self.driver is not None and self.driver.placement.membership_slot != self._node_list.slot:
            placement = self.driver.placement
            addresses = {node: self.addresses[node] for node in placement.nodes() if node in self.addresses}
            self._node_list = NodeList(placement.membership_slot, addresses, tuple(placement.membership.leaving))
        return self._node_list

    def _pending_joins(self) -> list[tuple[int, str, str]]:
        """Returns (number, address, incarnation) for each node that asks to join."""
        pending = self._peers.pending_joins(self._bootstrapper.waiting, self._transport.is_active)
        return [status.waiting_entry(descriptor) for descriptor in pending.values()]

    def _on_peer_message(self, peer: int, items: list[tuple[int, Any]]) -> None:
        """Passes a frame of (group code, message) to the driver, unless its messages are for the node itself."""
        self._fan_out.record_contact(peer)
        if items and items[0][0] == NODE_CODE:
            for _, message in items:
                self._on_node_message(peer, message)
        elif self.driver is not None:
            incarnation = self._transport.incarnations.get(peer)
            self.driver.receive(peer, self._peers.accepted_messages(peer, incarnation, items))

    def _on_node_message(self, peer: int, message: Any) -> None:
        """Handles a message that belongs to no group: one of the bootstrap, or of a report."""
        if isinstance(message, Announce) and peer in self._peers.membership.removed:
            self._transport.remove_peer(peer)  # notifies the removed node, even if it has also lost its data
            return
        # A joining node learns its first membership from the bootstrap, because it has no replica of `s0` yet.
        has_membership = self.driver is not None and self.driver.placement.membership_slot > 0
        if (
            isinstance(message, BootstrapComplete)
            and not has_membership
            and descriptor_of(message.membership, self.node_id) is not None
        ):
            self.on_membership(message.membership)  # comes from the node that admitted this one; s0 will send updates
        if not self._fan_out.receive(peer, message):
            self._bootstrapper.receive(peer, message)

    def _on_peer_up(self, peer: int) -> None:
        self._fan_out.on_peer_up(peer)
        if self.driver is not None:
            self.driver.events.record(EventKind.PEER_CONNECTED, peer)

    def _on_peer_lost(self, peer: int) -> None:
        self._fan_out.on_peer_lost(peer)
        if self.driver is not None:
            self.driver.events.record(EventKind.PEER_LOST, peer)
            self.driver.on_peer_lost(peer)

    def _tick(self, phase: int) -> None:
        """Runs one tick. `phase` is its position in the heartbeat interval (ticker.py)."""
        self._ticks += 1
        send_heartbeat()
        self._bootstrapper.tick(self._ticks)
        # A node that was just admitted has no replica until it hears the members of `s0`.
        if self.driver is not None and not self.driver.groups and self._ticks % TICKS_PER_SECOND == 0:
            self._bootstrapper.announce()  # discovers more nodes, because any of them may announce the members of s0
        self._fan_out.tick()
        self._gc.poll()
        self._scheduling.update(self._env.workers.has_heavy_load())
        # The driver's first tick waits for phase 1, so that its heartbeats coincide with those of the other nodes.
        if self.driver is not None and (self.driver.now or phase == 1):
            if self._ticks % DISK_TICKS == 0:
                unused_bytes = self.driver.disk.shrink_stores()
                self.driver.check_disk(self._reserve.check(unused_bytes), self._journal.write_error)
            self.driver.tick()
            self._revocations.tick(self.driver.gateway)

    def _watch_helpers(self) -> None:
        """Kills the helper processes that hang. Without its fork server, the node stops, so that it is started anew."""
        self._helpers.poll()
        if self._fork_server.has_ended():
            log.critical("n%d ends: it has lost its fork server", self.config.node)
            self._stop(70)  # EX_SOFTWARE in sysexits.h
        else:
            self._loop.call_later(WATCH_S, self._watch_helpers)

    def _save(self, record: Any, callback: Callable[[], None]) -> None:
        """Journals a record of the node itself, and calls `callback` once it is durable."""
        self._journal.append([encode_record((NODE_CODE, record))])
        self._sync_waiters.append((self._journal.submit(), callback))

    def _synced(self, ticket: int) -> None:
        """Passes a sync on to the event loop. It runs on the journal's thread."""
        with suppress(RuntimeError):  # The loop is closed: nobody waits for it any more.
            self._loop.call_soon_threadsafe(self._on_durable, ticket)

    def _on_durable(self, ticket: int) -> None:
        saved = [callback for needed, callback in self._sync_waiters if needed <= ticket]
        self._sync_waiters = [(needed, callback) for needed, callback in self._sync_waiters if needed > ticket]
        for callback in saved:
            callback()
        if self.driver is not None:
            self.driver.outbox.on_durable(ticket)

    # -- the fan-out's host interface

    def send_to_node(self, peer: int, message: Any) -> None:
        self.send(peer, [(NODE_CODE, message)])

    def is_connected(self, peer: int) -> bool:
        return self._transport.is_connected(peer)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self._loop.call_later(seconds, callback)

    def clock_ms(self) -> int:
        return self._env.clock_ms()

    def local_metrics(self) -> list[Sample]:
        return self._metrics.collect(self.driver)

    def _broken_objects(self) -> list[str]:
        """Describes the schema objects that a worker could not create in the embedded PostgreSQL, and that the catalog
        still has in that version.
        """
        descriptions = []
        for (id, version), description in self._env.workers.broken_entries.items():
            entry = self.driver.catalog.table_of(id) if self.driver else None
            if entry is not None and entry.version == version:
                descriptions.append(description)
        return descriptions

    def local_status(self, wide: bool) -> dict[str, Any]:
        """Returns this node's status (nodes/reports/status.py). With `wide`, it has what a merged status needs too."""
        local = status.of_node(self.driver, wide) if self.driver else status.before_bootstrap()
        identity = self._bootstrapper.cluster_identity
        return local | {
            "node": self.config.node,
            "cluster_id": identity.cluster_id.hex() if identity else "",
            "version": VERSION,
            "postgres": self._env.postgres_build,
            "broken_objects": self._broken_objects(),
            "hangs": self._helpers.recent_hangs(),
            "boot": self._boot,
            "recovery_point": self.driver.recovery_points.durable_ts if self.driver else 0,
            "ready": self.driver is not None and self.driver.is_ready,
            "waiting": self._pending_joins(),
            "leaving": [list(pair) for pair in self._peers.membership.leaving.items()],
            "gone": list(self._peers.membership.removed),
            "clock_ms": self._env.clock_ms(),
            "journal": status.of_journal(self._journal, self.driver.compaction.released if self.driver else 0),
        }

    # -- the end

    def _stop(self, code: int = 0) -> None:
        """Hands over all leaderships, and then exits with the status `code`. This handles SIGTERM."""
        log.info("n%d stops", self.config.node)
        if self.driver is not None:
            self.driver.sessions.stop()
        if self.driver is not None and len(self.addresses) > 1:
            self.driver.transfer_leadership()
            self._loop.call_later(HAND_OVER_S, self._end, code)
            self._await_handover(code)
        else:
            self._end(code)

    def _await_handover(self, code: int) -> None:
        """Checks once a tick whether this node still leads a group, and exits when it does not."""
        if self.driver is not None and not any(group.served_epoch for group in self.driver.groups.values()):
            self._loop.call_later(TICK_MS / 1000, self._end, code)
        else:
            self._loop.call_later(TICK_MS / 1000, self._await_handover, code)

    def _end(self, code: int) -> None:
        if not self._ended.done():
            self._ended.set_result(code)

    def _on_refused(self, message: str) -> None:
        """Exits, because the bootstrap has found that this node cannot be a member."""
        log.critical("n%d must not take part: %s", self.config.node, message)
        self._end(EXIT_NOT_A_MEMBER)

    def _on_unhandled_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        log.critical("n%d ends: %s", self.config.node, context.get("message"), exc_info=context.get("exception"))
        os._exit(70)  # EX_SOFTWARE in sysexits.h

    def _journal_failed(self, error: BaseException) -> None:
        """Ends the process, because the node must not write, promise or answer anything more. It runs on the journal's
        thread.
        """
        log.critical("n%d ends: the journal failed: %s", self.config.node, error)
        os._exit(74)  # EX_IOERR in sysexits.h

    def close(self) -> None:
        """Closes the files. Call it after the loop has closed, because until then the loop may still use them."""
        self._journal.close()
        self._env.close()
        self._stores.close()


def open_store(group: str, path: Path) -> SqliteStore:
    """Opens a group's SQLite file: decisions for a coordinator group, and rows for a shard."""
    return SqliteDecisions(path) if group[0] == "c" else SqliteEngine(path)


def serve(config: Config) -> int:
    """Runs a node until SIGTERM or a failure, and returns the exit status.

    That is 0 after a signal, 2 for a wrong configuration, EXIT_NOT_A_MEMBER, 70 if it has lost its fork server, or 74
    if the node cannot start otherwise. A running node may also end the process without returning: with 74 if its
    journal fails, and with 70 after an unexpected exception.

    The caller may disable garbage collection to start faster. The node and its workers enable it once they run.
    """
    if config.removed_file.exists():
        log.critical("n%d %s", config.node, config.removed_file.read_text() or REMOVED)
        return EXIT_NOT_A_MEMBER
    try:
        fork_server = ForkServer(config.constants)  # before this process has threads
        with ExitStack() as cleanup, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:

            async def run() -> int:
                # The gateway's own tasks drive the async generators, so asyncio would fail to close one that waits.
                sys.set_asyncgen_hooks(firstiter=None, finalizer=None)
                node = Node(config, fork_server)
                cleanup.callback(node.close)
                return await node.run()

            return runner.run(run())
    except (ConfigError, Corrupt, DataTooOld, ReplicaStopped, Unavailable, OSError, apsw.Error) as error:
        log.critical("n%d cannot start: %s", config.node, error)
        return 2 if isinstance(error, ConfigError) else 74
