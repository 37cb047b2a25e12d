"""Makes the tasks for the runs of a client's text in PostgreSQL, and takes the run that counts (supply_loop.py).

All runs of one evaluation get the same random values and the same values of sequences, so a repeat cannot be observed.
"""

from __future__ import annotations

from hashlib import blake2b
from math import ceil
from typing import NamedTuple

import msgspec

from nodes.core.limits import STATEMENT_TIMEOUT
from nodes.core.replicated_log import TICK_MS
from nodes.gateway.execution.row_set import GatheredRows
from nodes.gateway.execution.state import Execution
from nodes.gateway.tasks import Future
from nodes.postgres.client.temp_files import directory_of
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.execution.messages import GatherResult
from nodes.sql.gather.pages import SpoolCursor
from nodes.sql.interruptions import stopped_statement
from txstore.errors import StoreError
from txstore.protocol.effects import EFFECTS, Effect, EffectKind


class Part(NamedTuple):
    """Says which part of a statement an evaluation covers, if that runs page by page.

    It continues the encoded Result `prior_result`. `written_pages` of a write precede it, and have had these `effects`.
    """

    prior_result: bytes
    is_last: bool
    written_pages: int
    effects: list[Effect]


WHOLE = Part(b"", True, 0, [])


class PostgresRuns:
    """The runs of one evaluation over `rows`. With `explains`, their result is PostgreSQL's plan.

    `work` is their task, still without rows.
    """

    def __init__(self, execution: Execution, rows: GatheredRows, explains: bool, part: Part = WHOLE) -> None:
        self._execution = execution
        self._rows = rows
        self._part = part
        self._has_spooled = False
        bound = execution.bound
        gathered = execution.gathered
        access = execution.reads.access
        seed = execution.gateway.statements.seed()
        no_rows: list[list[bytes]] = [[] for _ in execution.plan.tables]
        self.work = work = EvaluateGathered(
            execution.context, gathered, bound.columns, no_rows, [], seed, part.prior_result
        )
        work.as_json = bound.from_json and part.is_last and not bound.is_explained
        work.as_text = bound.as_text
        work.random_key = self._random_key(seed)
        work.clock_readings = list(gathered.random_seed.clock_readings)
        work.is_dry_run = bound.is_explained
        work.explains = explains
        work.explain_format = bound.explain_format
        work.earlier_effects = access.earlier_effects() + part.effects
        work.catalog_ts = execution.catalog_ts
        work.user = execution.reads.user
        work.layer = access.layer
        # In memory, a page that is too large is tried again with fewer rows.
        may_spool = gathered.may_spool and (bool(rows.directory) or not part.prior_result)
        if may_spool and bound.columns and part.is_last and not explains:
            work.spool = SpoolCursor(execution.gateway.host.node, directory_of(work.user, seed))
            execution.spools.append(work.spool.directory)

    def _random_key(self, fresh: bytes) -> bytes:
        """Returns the secret from which the worker derives the statement's random values.

        It is the same in each repeat of the statement, but not on its next page. No user can get that of another.
        `fresh` fills in the parts of the seed that are still empty.
        """
        execution = self._execution
        execution.fix_seed(fresh)
        gathered = execution.gathered
        page = self._part.written_pages, gathered.page
        key = b""
        for purpose, part in zip(("numbers", "secrets"), gathered.random_seed.parts, strict=True):
            message = [execution.gateway.host.signing_secret, purpose, execution.reads.user, part, *page]
            # Unlike SHA-2, BLAKE2 is a secure MAC if the secret comes first. OpenSSL's HMAC takes longer to set up.
            key += blake2b(msgspec.msgpack.encode(message), digest_size=32).digest()
        return key

    def keep_for_restart(self, clock_readings: list[int]) -> None:
        """Lets the statement read these times again if it restarts, as a write or with an advisory lock."""
        seed = self._execution.gathered.random_seed
        self._execution.amend(random_seed=msgspec.structs.replace(seed, clock_readings=tuple(clock_readings)))

    def note_files(self, outcome: GatherResult, is_last: bool) -> None:
        """Notes whether a run has written pages of its result. If none has, there is no directory to delete."""
        self._has_spooled = self._has_spooled or outcome.spooled_pages > 0
        if is_last and self.work.spool is not None and not self._has_spooled:
            self._execution.spools.pop()

    async def lock_marked(self, outcome: GatherResult) -> None:
        """Locks on the shards the rows of a snapshot that this run has locked (`RowMarks.lock`)."""
        execution = self._execution
        await execution.marks.lock(execution.plan, execution.context, outcome, self._rows.in_memory)

    async def _sleep(self, seconds: float) -> None:
        """Waits in place of pg_sleep, which would occupy a worker. Raises a StoreError at the deadline."""
        host = self._execution.gateway.host
        left_ms = max(0, self._execution.reads.deadline - host.now) * TICK_MS
        wanted_ms = ceil(seconds * 1000)
        woken: Future[None] = Future()
        woken.cancellers.append(host.env.call_later(min(wanted_ms, left_ms), woken.resolve))
        await woken
        if wanted_ms > left_ms:
            raise StoreError.of(STATEMENT_TIMEOUT)

    async def conclude(self, outcome: GatherResult) -> None:
        """Takes the run that counts: sleeps for it, notes its effects and its setval, and raises its error."""
        execution = self._execution
        if sleeps := [float(effect.value or 0) for effect in outcome.effects if effect.kind == EffectKind.SLEEP]:
            outcome.effects = [effect for effect in outcome.effects if effect.kind != EffectKind.SLEEP]
            if stopped_statement(outcome.error) is None:  # otherwise the next run has these calls again
                await self._sleep(max(sleeps))
        ranges = await execution.sequence_ranges()
        execution.ranges = None
        execution.state.effects = effects = self._part.effects + outcome.effects
        if outcome.error is not None and execution.gathered.session and not execution.bound.is_explained:
            outcome.error.detail[EFFECTS] = execution.reads.access.earlier_effects() + effects
        if (stopped := stopped_statement(outcome.error)) is not None:
            stopped.drawn = ranges.blocks()
            # The next run repeats random(), but gets new secrets, such as UUIDs. Code could otherwise learn them in
            # advance, by passing them out in the key of the lock.
            stopped.seed = msgspec.structs.replace(execution.gathered.random_seed, for_secrets="")
        elif execution.plan.sets_sequences:
            execution.pending_setval = ranges, outcome.seq_states
        if outcome.error is not None:
            raise StoreError.of(outcome.error)
