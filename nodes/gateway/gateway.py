"""The gateway admits the requests of clients, and hands each message to the part that waits for it.

one_shot.py runs a one-shot request, and sessions.py holds the interactive transactions (docs/architecture/7-node.md).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.core.host import GATEWAY
from nodes.core.txn.attempt import GONE
from nodes.core.txn.messages import Deciding, Held, InDoubt, Refused
from nodes.core.txn.session import Session
from nodes.gateway.attempts import HANDLERS, Attempts
from nodes.gateway.catalog import Catalog
from nodes.gateway.feeds import Feeds
from nodes.gateway.inquiries import ANSWERS, Inquiries
from nodes.gateway.one_shot import OneShot
from nodes.gateway.questions import MAX_TIMEOUT_MS
from nodes.gateway.reads import Reads
from nodes.gateway.schema_changes import Sweeper
from nodes.gateway.sequences import Sequences
from nodes.gateway.sessions import Sessions
from nodes.gateway.statements import Statements
from nodes.gateway.surroundings import Surroundings
from nodes.gateway.tasks import Deadlines, Stop, Task
from nodes.runtime.messages import AskGateway, GatewayTells, LockWaited, Relay, Relayed
from txstore.errors import BadRequest, StoreError, TooLarge, TooManyRequests, TransactionAborted, Unavailable, fault
from txstore.protocol import ids
from txstore.protocol.requests import ACTIVE, MAX_STALENESS_MS, UNDECIDED, Reply, Request

MAX_STATEMENTS = 1_000
MAX_TEXT = 1_000_000  # characters of different statements
MAX_LIVE = 4_096
LIVE_OF_ONE_USER = 256  # user 0, a program that holds the cluster secret, has no limit of its own


class Gateway:
    """`surroundings` is the node, and `catalog` is the node's view of the tables."""

    def __init__(self, surroundings: Surroundings, catalog: Catalog) -> None:
        self.surroundings = surroundings
        self.catalog = catalog
        self.requests: dict[OneShot, Callable[[Reply | StoreError], None]] = {}  # a client waits for each of these
        self._deadlines = Deadlines(surroundings)
        self._live: Counter[int] = Counter()  # the number of `requests` by user
        self._numbers = 0
        self.attempts = attempts = Attempts(surroundings, catalog, self._deadlines)
        self.inquiries = Inquiries(surroundings, catalog, self._number)
        self.statements = Statements(surroundings, catalog, self.inquiries, attempts, self._deadlines)
        self.statistics = self.statements.statistics
        self.reads = Reads(surroundings, self._number, lambda: attempts.heard, attempts.hear)
        self.sequences = Sequences(surroundings, attempts, self._deadlines)
        self.sessions = Sessions(self)
        self.feeds = Feeds(self, catalog)
        self._sweeper = Sweeper(self, catalog)
        self._handlers: dict[type, Callable[[int, Any], None]] = {
            **dict.fromkeys(HANDLERS, attempts.receive),
            **dict.fromkeys(ANSWERS, self.inquiries.receive),
            **self.reads.handlers,
            Refused: self._on_refused,
            Held: self._on_held,
            Relay: lambda sender, message: self.sessions.relays.on_relay(message),
            Relayed: lambda sender, message: self.sessions.relays.on_relayed(message),
            LockWaited: lambda sender, message: self.statistics.waited(message),
            InDoubt: self._on_in_doubt,
            AskGateway: self._on_ask_gateway,
        }

    # -- requests of clients

    def submit(
        self,
        request: Request,
        user: int,
        named: bool,
        age: bytes,
        on_named: Callable[[str], None],
        on_end: Callable[[Reply | StoreError], None],
    ) -> Stop:
        """Runs a one-shot request and calls `on_end` once. Returns the function to call if the client goes away."""
        try:
            one_shot = OneShot(self, request, user, age, on_named if named else None)
        except Exception as error:  # an earlier request under the same key would have failed here, too
            on_end(error if isinstance(error, StoreError) else fault(error))
            return lambda: None
        self._live[user] += 1
        self.requests[one_shot] = on_end
        one_shot.task = Task(one_shot.run(), partial(self._answer, one_shot))
        return partial(self._abandon, one_shot)

    def admit(self, request: Request, user: int = 0) -> None:
        """Raises a StoreError if the request is malformed or too large, or the user or the node is at its limit."""
        if user and self._live[user] > LIVE_OF_ONE_USER:
            words = f"has {LIVE_OF_ONE_USER} requests of this user under way, which is the limit; nothing happened"
            raise TooManyRequests(f"n{self.surroundings.node} {words}")
        if not request.statements:
            raise BadRequest("a request needs at least one statement", sqlstate="42601")
        if len(request.statements) > MAX_STATEMENTS:
            raise TooLarge(f"{len(request.statements)} statements; at most {MAX_STATEMENTS} are allowed: split it")
        if len(request.statements) > 1 and sum(map(len, {each.sql for each in request.statements})) > MAX_TEXT:
            words = f"the statements' texts are over {MAX_TEXT} characters; equal ones, with parameters, count once"
            raise TooLarge(words)
        if not 1 <= request.timeout_ms <= MAX_TIMEOUT_MS:
            raise BadRequest(f"timeout_ms must lie between 1 and {MAX_TIMEOUT_MS}")
        if not 0 <= request.max_staleness_ms <= MAX_STALENESS_MS:
            raise BadRequest(f"max_staleness_ms must lie between 1 and {MAX_STALENESS_MS}, or be left out")
        if request.session_token < 0:
            raise BadRequest("session_token must come from a reply")
        if len(self.attempts.running) + len(self.reads.running) + len(self._deadlines.waiting) >= MAX_LIVE:
            raise Unavailable(f"n{self.surroundings.node} has too many requests under way; nothing happened")

    def _answer(self, one_shot: OneShot, end: Reply | StoreError) -> None:
        seconds = (self.surroundings.world.clock_us() - one_shot.begun_us) / 1e6
        outcome = end.info.code if isinstance(end, StoreError) else end.state
        self.surroundings.counts.finished(one_shot.kind, outcome, seconds)
        self.statistics.ran(one_shot.bounds, one_shot.user, seconds, is_failed=isinstance(end, StoreError))
        if (on_end := self.requests.pop(one_shot, None)) is not None:
            self._live[one_shot.user] -= 1
            on_end(end)

    def _abandon(self, one_shot: OneShot) -> None:
        if self.requests.pop(one_shot, None) is not None:
            self._live[one_shot.user] -= 1
            one_shot.cancel(TransactionAborted(GONE, sqlstate="57014"), is_awaited=False)

    def _number(self) -> int:
        """Returns a number for a question or a read. It is unique across restarts of this node."""
        self._numbers += 1
        return self.surroundings.boot << 40 | self._numbers

    # -- messages and time

    def receive(self, sender: int, message: Any) -> None:
        handler = self._handlers.get(type(message))
        if handler is not None:
            handler(sender, message)

    def tick(self) -> None:
        self.attempts.tick()
        self.reads.tick()
        self.inquiries.tick()
        self.sessions.tick()
        self._deadlines.tick()
        self._sweeper.tick()
        self.statistics.tick(self.surroundings.now)

    def _on_refused(self, sender: int, message: Refused) -> None:
        self.attempts.receive(sender, message)
        if (session := self._session_of(message.txn)) is not None:
            session.on_refused(sender, message)

    def _on_held(self, sender: int, message: Held) -> None:
        if (session := self._session_of(message.txn)) is not None:
            session.on_held(sender, message)

    def _session_of(self, txn: bytes) -> Session | None:
        open_ = self.sessions.open.get(txn)
        return self.attempts.stepping.get(txn) if open_ is None else open_.session

    def _on_in_doubt(self, sender: int, message: InDoubt) -> None:
        if message.txn in self.attempts.running:
            self.attempts.running[message.txn].on_in_doubt(message)
        elif (session := self._session_of(message.txn)) is not None:
            session.on_in_doubt(message)
        else:
            self.surroundings.send(message.node, message.shard, Deciding(message.txn, message.shard, False))

    def _on_ask_gateway(self, sender: int, message: AskGateway) -> None:
        if message.fenced:
            self.sessions.on_fenced(message.txn)
        says = self._state_of(message.txn)
        says.number = message.number
        self.surroundings.send(message.node, GATEWAY, says)

    def _state_of(self, txn: bytes) -> GatewayTells:
        here = ids.node_name(self.surroundings.node)
        if (says := self.sessions.state_of(txn)) is not None:
            return says
        if txn in self.attempts.running or txn in self.attempts.stepping:
            return GatewayTells(0, ACTIVE, f"it is under way at {here}")
        if txn in self.attempts.ends:
            return GatewayTells(0, *self.attempts.ends[txn])
        return GatewayTells(0, UNDECIDED, f"no decision is known, and {here}, which minted the id, knows nothing more")
