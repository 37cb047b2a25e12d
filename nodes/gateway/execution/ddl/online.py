"""Does the long part of a schema change before that takes its locks, so that writers go on meanwhile.

    commit the staged entries ── fill them, page by page ── make the change as usual (changer.py)

This is for a statement that is alone in its transaction, and builds an index, validates a constraint, or creates a
database. The first two stages are *internal* transactions, which commit by themselves. Clients cannot see their effect,
because staged entries have hidden names.

If the change fails, the staged entries are dropped. If that fails too, or the gateway dies, the leader of `s0` drops
them when the request's time is up, or when its gateway has sent no heartbeat for `txn_age_max_ms`.
"""

from __future__ import annotations

from functools import partial

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.ddl.changer import CLEAN_UP_TICKS, SchemaChanger, commit_internal_change
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.execution.ddl.template_copy import TemplateCopier
from nodes.gateway.execution.multi_step import TxnBody, run_internal_txn
from nodes.gateway.execution.services import Services
from nodes.gateway.failures.errors import table_changed
from nodes.gateway.tasks import Task
from nodes.sql.ddl.planner import DdlPlan, DdlRequest, has_expired


class OnlineChange:
    """Makes a change that is alone in its transaction, and does online what its plans allow.

    Call `run` within the transaction, and `on_ended` after it.
    """

    def __init__(self, changer: SchemaChanger) -> None:
        self.job_id = changer.request.job_id
        self.internal_txn = b""  # the id of its newest internal transaction
        self._changer = changer
        self._gateway = changer.txn.gateway
        self._user = changer.txn.user
        self._deadline = changer.deadline
        self._has_staged = False
        self._leaves_staged = False  # even its commit leaves staged entries behind, as with DROP DATABASE
        self._copied: list[tuple[int, int]] = []  # the `DdlPlan.copies` that are done

    async def run(self) -> DdlPlan:
        """Makes the whole change, and returns its last plan. Raises the StoreError that the client should get."""
        plan = await self._changer.repeat(self._advance)
        self._leaves_staged = plan.needs_clean_up
        return plan

    def on_ended(self, is_committed: bool) -> None:
        """Drops the staged entries that remain, in the background."""
        has_leftovers = self._leaves_staged if is_committed else self._has_staged
        if has_leftovers:
            Task(_drop_staged(self._gateway, self.job_id), lambda _: None)

    async def _advance(self, plan: DdlPlan) -> bool:
        """Works like `SchemaChanger.advance`."""
        # Internal transactions would wait for the locks of the change's own transaction.
        has_locks = bool(self._changer.txn.access.session.shards)
        if plan.stages_online:
            if has_locks:
                raise table_changed()
            self._has_staged = True
            self._changer.backfiller.keep_only_indexes()  # any other backfill may have missed writes
            await self._commit(partial(self._stage, plan))
            await self._gateway.statements.refresh_catalog(self._deadline)
            return False
        if plan.copies and plan.copies != self._copied:
            await TemplateCopier(self._gateway, self._user, self._deadline, self._commit).run(plan.copies)
            self._copied = plan.copies
        if not has_locks:
            await self._changer.backfiller.run_online(plan.passes, self._commit)
        return await self._changer.advance(plan)

    async def _stage(self, first_plan: DdlPlan, access: LockingAccess) -> None:
        """Is the body of the internal transaction that creates the staged entries."""
        txn = SchemaTxn(self._gateway, access, self._user)
        changer = SchemaChanger(txn, self._changer.request, self._deadline)

        async def stage(plan: DdlPlan) -> bool:
            if not plan.stages_online:  # another change has come first, and this one needs no staging any more
                return True
            if not await changer.secure(plan):
                return False
            await txn.spill(plan.planned, self._deadline)
            return True

        await changer.repeat(stage, first_plan)
        await txn.publish(self._deadline)

    async def _commit(self, work: TxnBody) -> None:
        """Runs `work` in an internal transaction, with the request's lock timeout."""

        async def with_timeout(access: LockingAccess) -> None:
            self.internal_txn = access.session.txn
            access.session.lock_timeout_ms = self._changer.request.lock_timeout_ms
            await work(access)

        await run_internal_txn(self._gateway, self._user, self._deadline, with_timeout)


class StagedEntrySweeper:
    """Drops the staged entries that their requests have left behind. A unique index would otherwise go on refusing
    rows, although nobody can see it.

    It works only on the node that leads `s0`.
    """

    def __init__(self, gateway: Services) -> None:
        self._gateway = gateway
        self._catalog = gateway.catalog
        self._due_at = 0  # the tick before which it starts no further clean-up
        self._heard_at: dict[str, int] = {}  # by job id: its last heartbeat, or when this leader first saw it

    def on_heartbeat(self, job_ids: list[str]) -> None:
        for job_id in job_ids:
            self._heard_at[job_id] = self._gateway.host.now

    def tick(self) -> None:
        """Starts to drop the entries of one abandoned job, if this node leads `s0`."""
        host = self._gateway.host
        job_ids = self._catalog.job_ids if host.leader_of("s0") == host.node else []
        self._heard_at = {job_id: self._heard_at.get(job_id, host.now) for job_id in job_ids}
        if host.now >= self._due_at:
            expired = [job_id for job_id in job_ids if self._is_abandoned(job_id)]
            if expired:
                self._due_at = host.now + CLEAN_UP_TICKS
                Task(_drop_staged(self._gateway, host.rng.choice(expired)), lambda _: None)

    def _is_abandoned(self, job_id: str) -> bool:
        """Returns whether the job's heartbeats have stopped, or its time is up.

        A mistake is safe, because a change that has lost its entries cannot commit without staging new ones.
        """
        host = self._gateway.host
        silent_ms = (host.now - self._heard_at[job_id]) * TICK_MS
        return silent_ms > host.constants.txn_age_max_ms or has_expired(job_id, host.clock_ms() * 1000)


async def _drop_staged(gateway: Services, job_id: str) -> None:
    """Drops the staged entries of a job, in as many transactions as that takes.

    A DdlRequest with the job's id and no statements asks the planner for that change.
    """
    request = DdlRequest([], gateway.host.shards, 0, job_id, is_alone=True)
    has_more = True
    while has_more:
        deadline = gateway.host.now + CLEAN_UP_TICKS
        await gateway.statements.refresh_catalog(deadline)
        has_more = (await commit_internal_change(gateway, request, deadline)).needs_clean_up
