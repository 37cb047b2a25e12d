"""Wires together a node's journal, transport, founding, driver, clients and clock (docs/architecture/7-node.md).

A node recovers its incarnation, the founding, its boot number and every group's records from its journal. Until the
cluster is founded, it answers clients with *unavailable*.

*Invariants*: the boot number is durable before an id is minted. A failed sync ends the process at once, without another
write. So does an unexpected exception, because a half-finished turn must not continue.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from nodes.core.engine import Store
from nodes.core.founding import Boot, Founder, Founding, Here, Incarnation, Open, Opened, Stranger
from nodes.core.membership import Members, Roster, facts_of
from nodes.core.replicated_log import TICK_MS
from nodes.core.upgrade import BOUND, Upgrade, Upgrading
from nodes.metrics.endpoint import Endpoint
from nodes.network.known_nodes import KnownNodes
from nodes.network.transport import Transport
from nodes.replicas.compaction import read_records
from nodes.replicas.driver import Driver
from nodes.replicas.router import place
from nodes.reports import status
from nodes.reports.activity import LOST, REACHED
from nodes.reports.metrics import NodeMetrics
from nodes.reports.survey import Survey
from nodes.runtime.clients import Clients
from nodes.runtime.config import Config, ConfigError
from nodes.runtime.garbage import Garbage, collect_from_now_on
from nodes.runtime.messages import NODE_CODE, VOCABULARY, Boundaries, Boundary, clients, encode_record, payloads, peers
from nodes.runtime.ticker import Ticker
from nodes.runtime.world import RealWorld
from nodes.storage.journal import Journal
from nodes.storage.reserve import Reserve
from nodes.storage.sqlite.decisions import SqliteDecisions
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.stores import SqliteStores
from nodes.workers.nursery import Nursery
from txstore.protocol.capabilities import can_answer
from txstore.protocol.samples import Sample
from txstore.version import VERSION

HAND_OVER_S = 1.0
MUST_NOT_RUN = 3  # the exit status of a node that no longer belongs to its cluster
REMOVED = "was removed from its cluster: it exits, and its data is no longer needed"
TOO_OLD = Stranger(f"this cluster writes the formats of txstore {VERSION}: upgrade this node")
TICKS_A_SECOND = 1000 // TICK_MS
DISK_TICKS = 5

log = logging.getLogger("txstore.node")


class Node:
    """`run` returns the exit status of the process."""

    def __init__(self, config: Config, nursery: Nursery) -> None:
        self.config = config
        self.number = config.node
        self.driver: Driver | None = None
        self._loop = asyncio.get_running_loop()
        self._world = RealWorld(self._loop, nursery)
        self._ended: asyncio.Future[int] = self._loop.create_future()
        self._records: dict[int, list[Any]] = {}
        self._known = KnownNodes(config.nodes, self.later, lambda: self._founder.founding)
        self.addresses = self._known.addresses
        self._saving: list[tuple[int, Callable[[], None]]] = []
        self._ticks = 0
        self._journal = Journal(
            config.data,
            on_durable=self._synced,
            on_failure=self._journal_failed,
            segment_bytes=config.constants.segment_bytes,
        )
        self._reserve = Reserve(config.data)
        self._stores = SqliteStores(config.data / "engines", open_store)
        self._survey = Survey(self, lambda: self.driver, self._loop.time)
        self._clients = Clients(config.secrets, lambda: self.driver.gateway if self.driver else None, self._survey)

    # -- start

    async def run(self) -> int:
        self._loop.set_exception_handler(self._unforeseen)
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._stop)
        self._founder = self._make_founder(self._replay())
        started: asyncio.Future[None] = self._loop.create_future()
        self._saving.append((self._durable_start, lambda: started.set_result(None)))
        await started  # incarnation and boot must be durable before any peer sees them
        self._transport = self._make_transport()
        self._transport.on_removed = self._removed
        self._metrics = NodeMetrics(self.number, self._boot, self._journal, self._transport, self._world.helpers)
        await self._transport.start()
        if self.config.metrics is not None:
            Endpoint(self.own_metrics, self._loop).start(*self.config.metrics)
        log.info("n%d listens on %s:%d", self.config.node, *self.config.listen)
        if self.number not in self.config.nodes and not self._founder.is_open:
            log.info("n%d is not a founder: it asks to join, until an operator adds it", self.number)
        if self._founder.is_open and self._founder.founding is not None:
            self._open(self._founder.founding)
        collect_from_now_on()
        self._garbage = Garbage()
        Ticker(self._loop, self._tick, lambda: self._journal.ticket, self._metrics.loop_delays).start()
        code = await self._ended
        await self._transport.stop()
        return code

    def _replay(self) -> dict[type, Any]:
        """Fills `_records`, submits a new Boot to the journal, and returns the newest node record of each type."""
        self._records = read_records(self._journal.replay())
        own: dict[type, Any] = {type(record): record for record in self._records.pop(NODE_CODE, [])}
        new: list[Any] = []
        if Incarnation not in own:
            new += [Incarnation(secrets.token_bytes(16)), Upgrading(BOUND)]
        new.append(Boot(own[Boot].number + 1 if Boot in own else 1))
        own.update({type(record): record for record in new})
        for record in new:
            self._journal.append([encode_record((NODE_CODE, record))])
        self._durable_start = self._journal.submit()
        return own

    def _make_founder(self, own: dict[type, Any]) -> Founder:
        founding: Founding | None = own.get(Founding)
        if founding is not None:
            self._refuse_other_shape(founding)
        self._boot: int = own[Boot].number
        self._incarnation: bytes = own[Incarnation].incarnation
        self._boundaries: list[Boundary] = own[Boundaries].known if Boundaries in own else []
        self._upgrade = Upgrade(own.get(Upgrading, Upgrading()), lambda: self._transport.peers(), self.tell, self._save)
        return Founder(
            me=self.config.node,
            nodes=tuple(sorted(self.config.nodes)),
            incarnation=self._incarnation,
            founding=founding,
            is_open=Opened in own,
            draw=self._draw,
            # The step of the upgrade goes first, so that a new cluster is upgraded before it opens.
            send=lambda node, message: self.send(node, [(NODE_CODE, self._upgrade.reached), (NODE_CODE, message)]),
            save=self._save,
            opened=self._open,
            refused=self._refused,
            roster=lambda: self._known.roster,
            address=self.config.advertise,
            contacts=tuple(self.config.joined),
        )

    def _refuse_other_shape(self, founding: Founding) -> None:
        has = (len(founding.incarnations), founding.shards, founding.replicas)
        wanted = (len(self.config.nodes), self.config.shards, self.config.replicas)
        if has != wanted:
            raise ConfigError(f"the data has (nodes, shards, replicas) = {has}, the configuration {wanted}")

    def _draw(self, incarnations: dict[int, bytes]) -> Founding:
        return Founding(secrets.token_bytes(16), incarnations, self.config.shards, self.config.replicas)

    def _make_transport(self) -> Transport:
        return Transport(
            node=self.config.node,
            addresses=self.config.nodes | self.config.joined,
            listen=self.config.listen,
            secrets=self.config.secrets,
            cluster_id=lambda: self._founder.founding.cluster_id if self._founder.founding else b"",
            incarnation=self._incarnation,
            decode=peers.decode,
            decode_client=clients.decode,
            vocabulary=VOCABULARY,
            on_peer_message=self._on_peer_message,
            on_peer_up=self._on_peer_up,
            on_peer_lost=self._on_peer_lost,
            on_client_message=self._clients.receive,
            on_client_lost=self._clients.on_lost,
            log=log,
        )

    def _open(self, founding: Founding) -> None:
        """Starts the driver once the cluster is founded."""
        journal, records = self._journal, self._records
        self._records = {}
        self.driver = Driver(
            node=self.config.node,
            founding=founding,
            boot=self._boot,
            records=records,
            stores=self._stores,
            world=self._world,
            journal=journal,
            network=self,
            log=log,
            constants=self.config.constants,
            own_records=lambda: self._own_records(founding),
            boundaries=self._boundaries,
        )
        log.info("n%d takes part in cluster %s (boot %d)", self.config.node, founding.cluster_id.hex(), self._boot)

    def _own_records(self, founding: Founding) -> list[bytes]:
        """Returns the node's own records, which must survive when old journal segments are deleted."""
        own = (Incarnation(self._incarnation), Boot(self._boot), founding, Opened(), *self._upgrade.records())
        return [encode_record((NODE_CODE, record)) for record in own]

    # -- the driver's Network interface

    @property
    def is_upgraded(self) -> bool:
        return self._upgrade.is_upgraded

    def send(self, peer: int, items: list[tuple[int, Any]]) -> None:
        known = self._transport.other_versions.get(peer)
        if known is not None and self.is_upgraded and not can_answer(known, Upgrading()):
            items = [(NODE_CODE, TOO_OLD)]
        elif known is not None:
            items = [item for item in items if item[1].__struct_config__.tag in known]
        if self._transport.is_connected(peer):
            for payload in payloads(items):
                self._transport.send(peer, payload)

    def flush(self) -> None:
        self._transport.flush()

    # -- events

    def on_roster(self, roster: Roster) -> None:
        """Handles nodes that have joined or were removed, possibly including this one."""
        self._known.follow(roster, self._transport)
        if self.number in roster.gone:
            self._removed()

    def _removed(self) -> None:
        self.config.removed_file.touch()
        log.critical("n%d %s", self.number, REMOVED)
        self._loop.call_later(TICK_MS / 1000, self._end, MUST_NOT_RUN)

    def members(self) -> dict[str, Members]:
        """Returns the members of every group, as far as this node knows."""
        if self.driver is not None:
            return self.driver.placement.all_members()
        founded = place(len(self.config.nodes), self.config.shards, self.config.replicas)
        return {name: Members(nodes) for name, nodes in founded.items()}

    def _waiting(self) -> list[tuple[int, str, str]]:
        """Returns the nodes that ask to join."""
        asking = self._known.still_asking(self._founder.waiting, self._transport.is_heard)
        return [status.waiting_entry(facts) for facts in asking.values()]

    def _on_peer_message(self, peer: int, items: list[tuple[int, Any]]) -> None:
        self._survey.on_heard(peer)
        if items and items[0][0] == NODE_CODE:
            for _, message in items:
                self._on_node_message(peer, message)
        elif self.driver is not None:
            self.driver.receive(peer, self._known.heeded(peer, self._transport.incarnations.get(peer), items))

    def _on_node_message(self, peer: int, message: Any) -> None:
        if isinstance(message, Here) and peer in self._known.roster.gone:
            self._transport.forget(peer)  # notifies the removed node, even if it has also lost its data
            return
        is_informed = self.driver is not None and self.driver.placement.roster_slot > 0
        if isinstance(message, Open) and not is_informed and facts_of(message.roster, self.number) is not None:
            self.on_roster(message.roster)  # comes from the node that admitted this one; s0 will send updates
        if isinstance(message, Upgrading):
            self._upgrade.receive(peer, message)
        elif not self._survey.receive(peer, message):
            self._founder.receive(peer, message)

    def _on_peer_up(self, peer: int) -> None:
        self._survey.on_peer_up(peer)
        if self.driver is not None:
            self.driver.changes.note(REACHED, peer)

    def _on_peer_lost(self, peer: int) -> None:
        self._survey.on_peer_lost(peer)
        if self.driver is not None:
            self.driver.changes.note(LOST, peer)
            self.driver.on_peer_lost(peer)

    def _tick(self, place: int) -> None:
        self._ticks += 1
        self._upgrade.tick(self._ticks)
        self._founder.tick(self._ticks)
        if self.driver is not None and not self.driver.groups and self._ticks % TICKS_A_SECOND == 0:
            self._founder.ask()  # discovers more nodes, because any of them may announce the members of s0
        self._survey.tick()
        if self._ticks % TICKS_A_SECOND == 0:
            self._garbage.look()
        if self.driver is not None and (self.driver.now or place == 1):  # starts in phase with other nodes' heartbeats
            if self._ticks % DISK_TICKS == 0:
                self.driver.disk.look(self._reserve.look() or self._journal.trouble)
            self.driver.tick()

    def _save(self, record: Any, then: Callable[[], None]) -> None:
        self._journal.append([encode_record((NODE_CODE, record))])
        self._saving.append((self._journal.submit(), then))

    def _synced(self, ticket: int) -> None:
        """Runs on the journal's thread."""
        with suppress(RuntimeError):  # The loop is closed: nobody waits for it any more.
            self._loop.call_soon_threadsafe(self._on_durable, ticket)

    def _on_durable(self, ticket: int) -> None:
        saved = [then for needed, then in self._saving if needed <= ticket]
        self._saving = [(needed, then) for needed, then in self._saving if needed > ticket]
        for then in saved:
            then()
        if self.driver is not None:
            self.driver.on_durable(ticket)

    # -- the survey's Around interface

    def tell(self, peer: int, message: Any) -> None:
        self.send(peer, [(NODE_CODE, message)])

    def is_connected(self, peer: int) -> bool:
        return self._transport.is_connected(peer)

    def can_answer(self, peer: int, question: Any) -> bool:
        return can_answer(self._transport.other_versions.get(peer, VOCABULARY.from_nodes), question)

    def later(self, seconds: float, then: Callable[[], None]) -> None:
        self._loop.call_later(seconds, then)

    def clock_ms(self) -> int:
        return self._world.clock_ms()

    def own_metrics(self) -> list[Sample]:
        return self._metrics.collect(self.driver)

    def own_status(self, wide: bool) -> dict[str, Any]:
        own = status.of_node(self.driver, wide) if self.driver else status.of_nothing()
        founding = self._founder.founding
        return own | {
            "node": self.config.node,
            "cluster_id": founding.cluster_id.hex() if founding else "",
            "version": VERSION,
            "upgraded": self.is_upgraded,
            "boot": self._boot,
            "ready": self.driver is not None and self.driver.is_ready,
            "waiting": self._waiting(),
            "leaving": [list(pair) for pair in self._known.roster.leaving.items()],
            "gone": list(self._known.roster.gone),
            "clock_ms": self._world.clock_ms(),
            "journal": status.of_journal(self._journal, self.driver.compaction.released if self.driver else 0),
        }

    # -- the end

    def _stop(self) -> None:
        """Handles SIGTERM: hands over all leaderships, and then exits."""
        log.info("n%d stops", self.config.node)
        if self.driver is not None and len(self.addresses) > 1:
            self.driver.hand_over()
            self._loop.call_later(HAND_OVER_S, self._end, 0)
            self._watch_hand_over()
        else:
            self._end(0)

    def _watch_hand_over(self) -> None:
        if self.driver is not None and not any(group.served_epoch for group in self.driver.groups.values()):
            self._loop.call_later(TICK_MS / 1000, self._end, 0)
        else:
            self._loop.call_later(TICK_MS / 1000, self._watch_hand_over)

    def _end(self, code: int) -> None:
        if not self._ended.done():
            self._ended.set_result(code)

    def _refused(self, words: str) -> None:
        log.critical("n%d must not take part: %s", self.config.node, words)
        self._end(MUST_NOT_RUN)

    def _unforeseen(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        log.critical("n%d ends: %s", self.config.node, context.get("message"), exc_info=context.get("exception"))
        os._exit(70)

    def _journal_failed(self, error: BaseException) -> None:
        """Runs on the journal's thread. The node must not write, promise or answer anything after this."""
        log.critical("n%d ends: the journal failed: %s", self.config.node, error)
        os._exit(74)

    def close(self) -> None:
        """Closes the files. Call it after the loop has closed, because until then the loop may still use them."""
        self._journal.close()
        self._world.close()
        self._stores.close()


def open_store(group: str, path: Path) -> Store:
    return SqliteDecisions(path) if group[0] == "c" else SqliteEngine(path)
