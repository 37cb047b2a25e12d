"""Sends RPCs to group leaders: transaction status, fences, idempotency keys, the catalog and admin commands.

Callers use `RpcClient`. Each kind of request is a subclass of `Rpc`, which resends it until it is answered or its
deadline has come. Deadlines are ticks.

A transaction's commit group reports its status. If the commit group has no decision, the gateway that generated the id
is asked next. Only that gateway knows its open transactions, its aborts that were never proposed, and its read-only
commits.

A *fence* aborts a transaction unless it has committed. It goes to that gateway first, so that an open transaction ends
at once and a read-only commit is not aborted. If the gateway is unreachable, the commit group decides alone. That is
safe, because a read-only commit has no visible effect.

*Invariant*: a decision that the commit group made before the request arrived overrides the gateway's answer.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, ClassVar

from nodes.core.host import GATEWAY
from nodes.core.membership import MembershipCommand
from nodes.core.txn.entries import FENCED
from nodes.core.txn.messages import (
    CatalogVersionRequest,
    CatalogVersionResponse,
    KeyStatusRequest,
    KeyStatusResponse,
    SequenceRequest,
    SequenceResponse,
    TableChanged,
    TxnStatusRequest,
    TxnStatusResponse,
    WatchTable,
)
from nodes.gateway.authorization.ownership import SYSTEM_USER, key_of, ownership_error
from nodes.gateway.catalog.committed import Catalog, VersionCallback
from nodes.gateway.dispatch.idempotency import status_of_key
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.host import GatewayHost, seems_available
from nodes.gateway.tasks import Future, Task, deadline_after
from nodes.messages import (
    AdminRequest,
    AdminResponse,
    AnalyzedRequest,
    AnalyzedResponse,
    GatewayStatusRequest,
    GatewayStatusResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
    SessionsRequest,
    SessionsResponse,
    SpoolRequest,
    SpoolResponse,
    TableSample,
)
from nodes.sql.gather.pages import spool_lost
from nodes.sql.schema import TableDef
from txstore.errors import NotFound, OutcomeUnknown, StoreError, TxnOutcome, Unavailable
from txstore.protocol import ids
from txstore.protocol.placement import BalancerOrder, PlacementView
from txstore.protocol.requests import Leadership, NodeRemovals, PageRequest, TxnState, TxnStatus

GIVE_BACK_MS = 1_000  # after this time, unused values of a sequence just leave a gap
RESEND_TICKS = 10

StatusCallback = Callable[[TxnStatus | StoreError], None]
RpcCallback = Callable[[Any, StoreError | None], None]  # gets the answer, or else the error

OUTCOMES = {TxnState.COMMITTED: TxnOutcome.HAPPENED, TxnState.ABORTED: TxnOutcome.DID_NOT_HAPPEN}
GATEWAY_TICKS = 20  # a connected gateway has this long to answer
# A fence spends at most this share of its time on the gateway, because it must reach the commit group.
GATEWAY_SHARE = 0.25
# The gateway passes these messages to `RpcClient.receive`.
RESPONSES = (
    TxnStatusResponse,
    KeyStatusResponse,
    CatalogVersionResponse,
    MoveLeaderResponse,
    AdminResponse,
    GatewayStatusResponse,
    TableChanged,
    SpoolResponse,
    SequenceResponse,
    SessionsResponse,
    AnalyzedResponse,
)


class Rpc(ABC):
    """One request to the leader of `group`, which it sends at once and repeats until a `response_type` arrives.

    It calls `callback(answer, error)` once.
    """

    response_type: ClassVar[type[Any]]

    def __init__(self, host: GatewayHost, group: str, message: Any, deadline: int, callback: RpcCallback) -> None:
        self.group = group
        self.is_done = False
        self._host = host
        self._message = message
        self._begun_at = host.now
        self._deadline = deadline
        self._callback = callback
        self._sent_to = 0
        self._sent_at = 0
        self._send()

    @property
    def request_id(self) -> int:
        return int(self._message.request_id)

    def _send(self) -> None:
        self._sent_to = self._host.to_leader(self.group, self._message)
        self._sent_at = self._host.now

    def tick(self) -> None:
        """Fails the request at its deadline. Until then it resends it to a new or silent leader."""
        now = self._host.now
        leader = self._host.leader_of(self.group)
        if self._host.is_overdue(self._begun_at, self._deadline, (self.group,)):
            self.end(None, self.timeout_error())
        elif leader and (leader != self._sent_to or now - self._sent_at >= RESEND_TICKS):
            self._send()

    def end(self, response: Any, error: StoreError | None) -> None:
        """Calls the callback, unless the request has already ended."""
        if not self.is_done:
            self.is_done = True
            self._callback(response, error)

    def is_from_leader(self, message: Any) -> bool:
        """Returns False if the sender is not the leader. Its message then carries a leader hint."""
        return True

    @abstractmethod
    def on_response(self, message: Any) -> None:
        """Handles the leader's answer."""

    def on_not_leader(self) -> None:
        """Makes the next tick resend the request."""
        self._sent_to = 0

    def timeout_error(self) -> StoreError:
        """Returns the error with which the request ends at its deadline."""
        return Unavailable(f"no answer by the deadline: {self._host.explain_timeout(self.group)}; ask again")


class CatalogRpc(Rpc):
    """Asks `s0` for its catalog version, and ends when `on_version(version, callback)` says that this node has it."""

    response_type = CatalogVersionResponse

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        on_version: Callable[[int, VersionCallback], None],
        deadline: int,
        callback: RpcCallback,
    ) -> None:
        self._on_version = on_version
        self._is_answered = False
        super().__init__(host, "s0", CatalogVersionRequest(request_id, host.node), deadline, callback)

    def on_response(self, message: CatalogVersionResponse) -> None:
        if not self._is_answered:
            self._is_answered = True
            self._on_version(message.version, lambda _, error: self.end(message.version, error))


class WatchRpc(Rpc):
    """Waits until the shard has a commit to the table above `ts`."""

    response_type = TableChanged

    def __init__(
        self, host: GatewayHost, request_id: int, shard: str, table: int, ts: int, deadline: int, callback: RpcCallback
    ) -> None:
        super().__init__(host, shard, WatchTable(request_id, host.node, table, ts), deadline, callback)

    def on_response(self, message: TableChanged) -> None:
        self.end(message, None)


class SequenceRpc(Rpc):
    """Asks a shard's leader for `count` values of a sequence.

    It ends with the sequence's state before these values, or with None if the leader declines, so that the caller must
    run a transaction. If `corrects` is the id of an earlier request, it takes nothing, and gives back the last `count`
    values of that one.
    """

    response_type = SequenceResponse

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        shard: str,
        sequence: TableDef,
        count: int,
        ts: int,
        corrects: int | None,
        deadline: int,
        callback: RpcCallback,
    ) -> None:
        self._name = sequence.name
        message = SequenceRequest(request_id, host.node, sequence.id, sequence.version, count, ts, host.epoch_of(shard))
        message.corrects = corrects
        super().__init__(host, shard, message, deadline, callback)

    def is_from_leader(self, message: SequenceResponse) -> bool:
        return message.is_leader

    def on_response(self, message: SequenceResponse) -> None:
        self.end(message.state, None)

    def timeout_error(self) -> StoreError:
        reason = self._host.explain_timeout(self.group)
        return Unavailable(f"no value of {self._name} by the deadline: {reason}; nothing happened")


class SpoolRpc(Rpc):
    """Asks `node` for a page of a result that it keeps, and ends with the encoded Result."""

    response_type = SpoolResponse

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        node: int,
        page: PageRequest,
        user: int,
        deadline: int,
        callback: RpcCallback,
    ) -> None:
        self._node = node
        super().__init__(host, "", SpoolRequest(request_id, page, user), deadline, callback)

    def _send(self) -> None:
        self._sent_at = self._host.now
        if self._host.is_connected(self._node):
            self._host.send(self._node, GATEWAY, self._message)

    def tick(self) -> None:
        is_due = self._host.now - self._sent_at >= 4 * RESEND_TICKS  # a page takes longer than other answers
        if self._host.now >= self._deadline or (is_due and not self._host.is_connected(self._node)):
            self.end(None, spool_lost(f"{ids.node_name(self._node)} has it, and does not answer"))
        elif is_due:
            self._send()

    def on_response(self, message: SpoolResponse) -> None:
        self.end(message.result, None if message.error is None else StoreError.of(message.error))


class SessionsRpc(Rpc):
    """Asks `node` for the roles of its SQL sessions in a database. It ends with none if that node is out of reach.

    Any other answer waits for the next tick, which paces a caller that asks until there are none.
    """

    response_type = SessionsResponse

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        node: int,
        database: str,
        ended_roles: list[int],
        deadline: int,
        callback: RpcCallback,
    ) -> None:
        self._node = node
        self._roles: list[int] = []
        super().__init__(host, "", SessionsRequest(request_id, database, ended_roles), deadline, callback)

    def _send(self) -> None:
        self._sent_at = self._host.now
        self._host.send(self._node, GATEWAY, self._message)

    def tick(self) -> None:
        if self._roles or self._host.now >= self._deadline or not self._host.is_connected(self._node):
            self.end(self._roles, None)
        elif self._host.now - self._sent_at >= RESEND_TICKS:
            self._send()

    def on_response(self, message: SessionsResponse) -> None:
        self._roles = message.roles
        if not message.roles:
            self.end([], None)


class AnalyzedRpc(Rpc):
    """Gives `node` the result of an ANALYZE. It also ends without an error if that node is out of reach."""

    response_type = AnalyzedResponse

    def __init__(
        self, host: GatewayHost, request_id: int, node: int, sample: TableSample, deadline: int, callback: RpcCallback
    ) -> None:
        self._node = node
        super().__init__(host, "", AnalyzedRequest(request_id, sample), deadline, callback)

    def _send(self) -> None:
        self._sent_at = self._host.now
        self._host.send(self._node, GATEWAY, self._message)

    def tick(self) -> None:
        if self._host.now >= self._deadline or not self._host.is_connected(self._node):
            self.end(None, None)
        elif self._host.now - self._sent_at >= RESEND_TICKS:
            self._send()

    def on_response(self, message: AnalyzedResponse) -> None:
        self.end(None, None)


class TransferLeaderRpc(Rpc):
    """Asks for node `to` to lead `group`, and ends with a Leadership once it does."""

    response_type = MoveLeaderResponse

    def __init__(
        self, host: GatewayHost, request_id: int, group: str, to: int, deadline: int, callback: RpcCallback
    ) -> None:
        self._to = to
        super().__init__(host, group, MoveLeaderRequest(request_id, host.node, to), deadline, callback)

    def is_from_leader(self, message: MoveLeaderResponse) -> bool:
        return message.is_leader or message.refusal != ""

    def on_response(self, message: MoveLeaderResponse) -> None:
        if message.is_leader:
            self.end(Leadership(message.group, message.leader, message.epoch), None)
        else:
            self.end(None, Unavailable(f"{message.refusal}; the leader has not changed"))

    def timeout_error(self) -> StoreError:
        message = f"{ids.node_name(self._to)} was not seen to lead {self.group} by the deadline, and may do so later"
        return OutcomeUnknown(f"{message}; ask again, or look at the status", retryable=True)


class AdminRpc(Rpc):
    """Asks `s0` to record an admin command, and ends with the AdminResponse that confirms it.

    If `command` is None, it records nothing, and only fetches that response.
    """

    response_type = AdminResponse

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        command: MembershipCommand | BalancerOrder | None,
        deadline: int,
        callback: RpcCallback,
    ) -> None:
        super().__init__(host, "s0", AdminRequest(request_id, host.node, command), deadline, callback)

    def is_from_leader(self, message: AdminResponse) -> bool:
        return message.is_leader

    def on_response(self, message: AdminResponse) -> None:
        if message.error is not None:
            self.end(None, StoreError.of(message.error))
        else:
            self.end(message, None)

    def timeout_error(self) -> StoreError:
        if self._message.command is None:
            return super().timeout_error()
        message = "the leader of s0 did not confirm the order by the deadline, but may have recorded it"
        return OutcomeUnknown(f"{message}; ask again, or look at the members", retryable=True)


class IdempotencyKeyRpc(Rpc):
    """Looks up or fences an idempotency key, and ends with a KeyStatusResponse."""

    response_type = KeyStatusResponse

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        text: str,
        key: bytes,
        fence: bool,
        since: int,
        deadline: int,
        callback: RpcCallback,
    ) -> None:
        self._text = text  # the user knows the key by this name only
        commit_group = ids.commit_group_of_key(key, host.coordinators)
        super().__init__(
            host, commit_group, KeyStatusRequest(request_id, key, host.node, fence, since), deadline, callback
        )

    def is_from_leader(self, message: KeyStatusResponse) -> bool:
        return message.is_leader

    def on_response(self, message: KeyStatusResponse) -> None:
        self.end(message, None)

    def timeout_error(self) -> StoreError:
        message = f"the commit group of this key ({self.group}) did not answer by the deadline; ask again"
        return OutcomeUnknown(message, transaction=self._text, retryable=True)


class TxnStatusRpc(Rpc):
    """Looks up or fences a transaction id at one group, and ends with a TxnStatus."""

    response_type = TxnStatusResponse

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        group: str,
        txn: bytes,
        fence: bool,
        deadline: int,
        callback: RpcCallback,
    ) -> None:
        self._txn = txn
        message = TxnStatusRequest(request_id, txn, host.node, fence)
        super().__init__(host, group, message, deadline, callback)

    def is_from_leader(self, message: TxnStatusResponse) -> bool:
        return message.state != ""

    def on_response(self, message: TxnStatusResponse) -> None:
        text = ids.to_text(message.txn)
        state = TxnState(message.state)
        outcome = OUTCOMES.get(state, TxnOutcome.UNKNOWN)
        status = TxnStatus(text, state, outcome, message.commit_ts, message.reason, known_since=message.known_since)
        self.end(status, None)

    def timeout_error(self) -> StoreError:
        message = f"the commit group of this transaction ({self.group}) did not answer by the deadline; ask again"
        return OutcomeUnknown(message, transaction=ids.to_text(self._txn), retryable=True)


class GatewayStatusRpc(Rpc):
    """Asks the gateway that generated an id for its state.

    It always ends with a GatewayStatusResponse, never with an error.
    """

    response_type = GatewayStatusResponse

    def __init__(
        self, host: GatewayHost, request_id: int, txn: bytes, fenced: bool, deadline: int, callback: RpcCallback
    ) -> None:
        self._origin = ids.node_of(txn)
        super().__init__(host, "", GatewayStatusRequest(request_id, host.node, txn, fenced), deadline, callback)

    def _send(self) -> None:
        self._host.send(self._origin, GATEWAY, self._message)
        self._sent_at = self._host.now

    def tick(self) -> None:
        host = self._host
        origin = ids.node_name(self._origin)
        if not host.is_connected(self._origin):
            self._end_undecided(f"{origin}, which issued the id, is not connected to {ids.node_name(host.node)}")
        elif host.now >= self._deadline:
            self._end_undecided(f"{origin}, which issued the id, does not answer")
        elif host.now - self._sent_at >= RESEND_TICKS:
            self._send()

    def _end_undecided(self, reason: str) -> None:
        self.end(
            GatewayStatusResponse(0, TxnState.UNDECIDED, f"{reason}: it may be open there; ask again, or fence it"),
            None,
        )

    def on_response(self, message: GatewayStatusResponse) -> None:
        self.end(message, None)


class RpcClient:
    """Starts the RPCs of a gateway, and delivers their answers.

    It repeats each open request until it is answered or times out. `next_id` returns a fresh request id.
    """

    def __init__(self, host: GatewayHost, catalog: Catalog, next_id: Callable[[], int], reads: ReadRouter) -> None:
        self._host = host
        self._catalog = catalog
        self._reads = reads
        self._next_request_id = next_id
        self._open: dict[int, Rpc] = {}

    # -- requests

    def txn_status(
        self, text: str, fence: bool, timeout_ms: int, callback: StatusCallback, since: int = 0, user: int = SYSTEM_USER
    ) -> None:
        """Finds the status of `text`, which is a transaction id or an idempotency key of the user.

        With `fence`, it first makes sure that the transaction cannot commit any more. `callback` gets the TxnStatus or
        a StoreError. For a key, `since` is a timestamp before its first use, or 0.
        """
        if ids.is_key(text):
            self._status_of_key(text, user, fence, since, timeout_ms, callback)
            return
        try:
            txn = ids.from_text(text)
        except ValueError as error:
            callback(NotFound(f"no such transaction: {error}"))
            return
        if not ids.belongs_to(txn, self._host.cluster_id):
            callback(NotFound("no such transaction: the id was issued by another cluster"))
            return
        if fence and (refusal := ownership_error(txn, user)) is not None:
            callback(refusal)
            return

        deadline = self._deadline(timeout_ms)
        Task(self._fence(txn, deadline) if fence else self._status(txn, deadline), callback)

    def seems_to_reach(self, id: str) -> bool:
        """Returns whether the groups that may have committed this gateway's transaction seem available."""
        txn = ids.from_text(id)
        groups = [ids.commit_group_of(txn), ids.anchor_of(txn)]
        return all(seems_available(self._host, group) for group in groups if group)

    def fence_at_anchor(self, txn: bytes, deadline: int, callback: StatusCallback) -> None:
        """Fences a transaction only at its anchor, the shard that was asked to commit it in one phase.

        Only the gateway of such a commit knows that the coordinator group need not be asked.
        See docs/architecture/transactions.md#two-phase-commit.
        """
        Task(self._ask_group(ids.anchor_of(txn), txn, True, deadline), callback)

    async def _status(self, txn: bytes, deadline: int) -> TxnStatus:
        status = await self._find_decision(txn, False, deadline)
        if status.state == TxnState.UNDECIDED:
            return _combine_status(status, await self._ask_gateway(txn, False, GATEWAY_TICKS))
        return status

    async def _fence(self, txn: bytes, deadline: int) -> TxnStatus:
        """Fences a transaction, and returns its status.

        It begins at the transaction's gateway, which alone knows of a commit that has changed nothing.
        """
        ticks = min(GATEWAY_TICKS, int((deadline - self._host.now) * GATEWAY_SHARE))
        gateway_status = await self._ask_gateway(txn, True, ticks)
        is_committed = gateway_status.state == TxnState.COMMITTED
        if (
            is_committed or gateway_status.state == TxnState.ABORTED or gateway_status.has_two_phases
        ):  # no anchor commits it
            status = await self._ask_group(ids.commit_group_of(txn), txn, not is_committed, deadline)
        else:
            status = await self._find_decision(txn, True, deadline)
        return _combine_status(status, gateway_status) if status.state == TxnState.UNDECIDED else status

    async def _find_decision(self, txn: bytes, fence: bool, deadline: int) -> TxnStatus:
        """Asks the groups that may have committed the transaction, and with `fence` also fences it there.

        A transaction whose id names an *anchor* shard commits either there in one phase, or at its coordinator group in
        two (docs/architecture/transactions.md#two-phase-commit). So it asks in this order:

        - The coordinator group. A commit, or an abort that no fence has caused, is the answer.
        - The anchor. A commit is the answer. An abort is not, because a two-phase commit need not include that shard.
        - With `fence`, the coordinator group again, which is fenced only now. So a fence at that group proves to later
          callers that neither way can commit any more.

        If the anchor's records have expired, it may have forgotten a commit, and the answer is EXPIRED.
        """
        group = ids.commit_group_of(txn)
        anchor = ids.anchor_of(txn)
        status = await self._ask_group(group, txn, fence and not anchor, deadline)
        had_two_phases = status.state in (TxnState.COMMITTED, TxnState.ABORTED) and status.reason != FENCED
        if not anchor or had_two_phases:
            return status
        at_anchor = await self._ask_group(anchor, txn, fence, deadline)
        if at_anchor.state == TxnState.COMMITTED:
            return at_anchor
        if fence:
            status = await self._ask_group(group, txn, True, deadline)
        return at_anchor if at_anchor.state == TxnState.EXPIRED and status.state != TxnState.COMMITTED else status

    async def _ask_group(self, group: str, txn: bytes, fence: bool, deadline: int) -> TxnStatus:
        """Looks up or fences the transaction at one group."""
        code = ids.group_code(group)
        # The id may name a shard from a split that this node has not heard of.
        if group[0] == "s" and self._host.shards.nearest_known(code) != code:
            try:
                await self._reads.find_shard(group, deadline)
            except NotFound:  # the shard existed when the id was made, so a recovery has undone its split
                return TxnStatus(
                    ids.to_text(txn), TxnState.ABORTED, TxnOutcome.DID_NOT_HAPPEN, 0, f"{group} was lost in a recovery"
                )
            except StoreError:
                pass  # the request then times out, with an error that leaves the outcome open
        status: Future[TxnStatus] = Future()
        self._start(TxnStatusRpc, (group, txn, fence), deadline, status.resolve)
        return await status

    def _ask_gateway(self, txn: bytes, fenced: bool, ticks: int) -> Future[GatewayStatusResponse]:
        """Asks the gateway that generated the id, and waits at most `ticks` for its answer."""
        response: Future[GatewayStatusResponse] = Future()
        self._start(GatewayStatusRpc, (txn, fenced), self._host.now + ticks, response.resolve)
        return response

    def _status_of_key(
        self, text: str, user: int, fence: bool, since: int, timeout_ms: int, callback: StatusCallback
    ) -> None:
        try:
            key = key_of(text, user)
        except ValueError as error:
            callback(NotFound(f"no such transaction: {error}"))
            return

        def on_done(status: KeyStatusResponse | None, error: StoreError | None) -> None:
            if status is None:
                callback(error or Unavailable("the key was not asked for"))
            else:
                callback(status_of_key(text, status, since))

        self.lookup_key(text, key, fence, since, self._deadline(timeout_ms), on_done)

    def lookup_key(
        self,
        text: str,
        key: bytes,
        fence: bool,
        since: int,
        deadline: int,
        callback: Callable[[KeyStatusResponse | None, StoreError | None], None],
    ) -> None:
        """Asks a key's commit group for its record, and with `fence` first makes sure that the key cannot commit any
        more.

        The answer reflects every decision that the group made before this call. `since` is as in `txn_status`.
        """
        self._start(IdempotencyKeyRpc, (text, key, fence, since), deadline, callback)

    def refresh_catalog(self, deadline: int, callback: Callable[[StoreError | None], None]) -> None:
        """Calls `callback` when the catalog here has every DDL that was committed before this call, or with an
        error."""
        self._start(CatalogRpc, (self._catalog.on_version,), deadline, lambda version, error: callback(error))

    def watch(self, table: int, ts: int, deadline: int, callback: Callable[[], None]) -> Callable[[], None]:
        """Calls `callback` when some shard has a commit to the table above `ts`, or at the deadline.

        Returns the function that ends the wait without that call.
        """
        rpcs: list[Rpc] = []

        def stop() -> None:
            stopped = rpcs[:]
            rpcs.clear()
            for rpc in stopped:
                rpc.end(None, None)

        def on_done(response: Any, error: StoreError | None) -> None:
            if rpcs:  # the first shard to answer ends the wait
                stop()
                callback()

        shards = self._host.shards.names
        rpcs.extend([self._start(WatchRpc, (shard, table, ts), deadline, on_done) for shard in shards])
        return stop

    def draw(self, shard: str, sequence: TableDef, count: int, ts: int, deadline: int, callback: RpcCallback) -> int:
        """Asks the shard's leader for `count` values of a sequence (see `SequenceRpc`). `ts` is a recent timestamp.

        Returns the id of the request, which `give_back` needs.
        """
        return self._start(SequenceRpc, (shard, sequence, count, ts, None), deadline, callback).request_id

    def give_back(self, shard: str, sequence: TableDef, count: int, request_id: int, callback: RpcCallback) -> None:
        """Gives the last `count` values of the draw with this `request_id` back to the sequence."""
        self._start(SequenceRpc, (shard, sequence, count, 0, request_id), self._deadline(GIVE_BACK_MS), callback)

    def fetch_spooled(self, node: int, page: PageRequest, user: int, deadline: int, callback: RpcCallback) -> None:
        """Asks `node` for a page of a result that it keeps in temporary files (see `SpoolRpc`)."""
        self._start(SpoolRpc, (node, page, user), deadline, callback)

    def sessions(self, node: int, database: str, ended_roles: list[int], deadline: int, callback: RpcCallback) -> None:
        """Asks `node` for its SQL sessions in the database, and has it end those of some roles (see `SessionsRpc`)."""
        self._start(SessionsRpc, (node, database, ended_roles), deadline, callback)

    def send_sample(self, node: int, sample: TableSample, deadline: int, callback: RpcCallback) -> None:
        """Gives `node` the result of an ANALYZE (see `AnalyzedRpc`)."""
        self._start(AnalyzedRpc, (node, sample), deadline, callback)

    def transfer_leader(
        self, group: str, to: int, timeout_ms: int, callback: Callable[[Leadership | StoreError], None]
    ) -> None:
        """Makes node `to` the group's leader. Calls `callback` once it leads, or with an error."""
        members = self._host.members_of(group)
        if not members:
            callback(NotFound(f"there is no group {group}"))
        elif to not in members:
            nodes = ", ".join(map(ids.node_name, members))
            callback(NotFound(f"{ids.node_name(to)} has no replica of {group}: it is on {nodes}"))
        else:
            self._start(TransferLeaderRpc, (group, to), self._deadline(timeout_ms), _single_argument(callback))

    def change_nodes(
        self, command: MembershipCommand, timeout_ms: int, callback: Callable[[NodeRemovals | StoreError], None]
    ) -> None:
        """Records an admin command, and calls `callback` with the new membership. Replicas move in the background."""

        def on_done(response: AdminResponse | None, error: StoreError | None) -> None:
            if response is None:
                callback(error or Unavailable("the order was not given"))
            else:
                callback(NodeRemovals(dict(response.membership.leaving), list(response.membership.removed)))

        self._start(AdminRpc, (command,), self._deadline(timeout_ms), on_done)

    def placement(
        self, order: BalancerOrder | None, timeout_ms: int, callback: Callable[[PlacementView | StoreError], None]
    ) -> None:
        """Records the order, if there is one, and calls `callback` with the balancer's view."""
        deadline = self._deadline(timeout_ms)
        self._start(AdminRpc, (order,), deadline, lambda response, error: callback(error or response.view))

    def _start(self, kind: Callable[..., Rpc], arguments: tuple[Any, ...], deadline: int, callback: RpcCallback) -> Rpc:
        """Creates and sends an Rpc of this `kind`.

        Its constructor gets the `arguments` after the host and the request id.
        """
        request_id = self._next_request_id()

        def on_done(response: Any, error: StoreError | None) -> None:
            self._open.pop(request_id, None)
            callback(response, error)

        rpc = self._open[request_id] = kind(self._host, request_id, *arguments, deadline, on_done)
        return rpc

    def _deadline(self, timeout_ms: int) -> int:
        return deadline_after(self._host.now, timeout_ms)

    # -- messages and time

    def receive(self, sender: int, message: Any) -> None:
        """Passes an answer to its request. If the sender is not the leader, it notes the hint for the next try."""
        rpc = self._open.get(message.request_id)
        if rpc is None or type(message) is not rpc.response_type:
            return
        if rpc.is_from_leader(message):
            rpc.on_response(message)
        else:
            self._host.on_leader_hint(rpc.group, sender, message.leader)
            rpc.on_not_leader()

    def tick(self) -> None:
        for rpc in list(self._open.values()):
            rpc.tick()


def _single_argument(callback: Callable[[Any], None]) -> RpcCallback:
    """Adapts a callback that takes the answer or the error as its only argument."""
    return lambda response, error: callback(response if error is None else error)


def _combine_status(status: TxnStatus, gateway_status: GatewayStatusResponse) -> TxnStatus:
    """Combines the commit group's undecided status with the originating gateway's answer."""
    state = (
        gateway_status.state
        if gateway_status.state in (TxnState.ACTIVE, TxnState.ABORTED, TxnState.COMMITTED)
        else TxnState.UNDECIDED
    )
    outcome = OUTCOMES.get(state, status.outcome)
    return TxnStatus(status.id, state, outcome, 0, gateway_status.reason, known_since=status.known_since)
