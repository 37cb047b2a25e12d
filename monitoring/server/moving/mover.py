"""Takes a move through its phases (docs/architecture/features.md#moves).

    PREPARING ─ COPYING ─ FOLLOWING ⇄ CUTTING_OVER ─ MOVED ⇄ RETURNING ─ REOPENING ─ RETURNED
        └──────────┴──────────┴─ ABANDONING            └─ FINISHING                      └─ ABANDONING

The mover has no code for recovery. After a fault, it begins a new *attempt*, as it does after a kill: that takes a lock
at the source, takes over the record, and runs the step of the stored phase again.

*Invariants*:

- The store is open only in MOVED and FINISHING, because its access changes in one transaction with the phase.
- The source's write fence is up before that transaction, and is lifted only in a phase in which the store is closed.
  Only the connection that holds the lock lifts it. So the application can never write to both sides.
- A cutover or a return goes on only while a command is waiting for it. Otherwise the side that had the writes gets them
  back, so a mover that is started hours later surprises nobody. Meanwhile the mover waits only briefly for a lock at
  the source, and then looks at the order again in a new attempt.
- A phase that an order asks for is saved in one transaction with a check of that order. So once a command has withdrawn
  its order, the phase that it reads tells what has become of it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from monitoring.server.backups import dump
from monitoring.server.backups.jobs import DEFAULT_CONCURRENCY
from monitoring.server.backups.terminal import one_line
from monitoring.server.moving import reading, role_defaults, schema, schema_log, way_back, writing
from monitoring.server.moving.access import Access, access_change
from monitoring.server.moving.copying import WAITING_FOR_SNAPSHOT, Copier
from monitoring.server.moving.errors import (
    RETRY_S,
    MoveError,
    SourceUnavailable,
    UnfitRows,
    WriteFenceBlocked,
    is_transient,
)
from monitoring.server.moving.findings import listed
from monitoring.server.moving.follower import Follower
from monitoring.server.moving.materialized_views import ViewCopier
from monitoring.server.moving.record import Action, Answer, Identity, Order, Phase, Plan, Progress, Record, State
from monitoring.server.moving.reporter import Reporter
from monitoring.server.moving.rereading import Rereader, open_new_snapshot
from monitoring.server.moving.source import (
    catalog,
    locks,
    publication,
    schema_watch,
    slots,
    snapshots,
    views,
    write_fence,
)
from monitoring.server.moving.source.address import Connection, Source
from monitoring.server.moving.source.stream import ChangeStream
from monitoring.server.moving.status import MEANINGS, problems
from monitoring.server.moving.verification import (
    Match,
    MatchingPoint,
    Verification,
    differing_views,
    known_differences,
    point_for_source,
    point_for_store,
)
from monitoring.server.moving.way_back import WayBack
from txstore.errors import ExpectationFailed, StoreError
from txstore.protocol.requests import Statement

WAY_BACK_PAUSE_S = 0.25
CLOSE_ENOUGH_S = 2.0  # writes are stopped only when catching up takes no longer, because the pause lasts about as long
WRITE_FENCE_TIMEOUT_S = 3.0
SNAPSHOT_WAIT_S = 10  # the mover applies nothing while it waits for the snapshot of a verification
OTHER_SOURCE = (
    "the source's address leads to another database than the one that is being moved, so nothing was done there. Run "
    "the command on the host where the move has begun. If the source is gone for good, end the move with "
    "--without-source"
)

# An action can be ordered in these phases. Repeating one that has succeeded is no error.
PHASES_FOR = {
    Action.VERIFY: (Phase.FOLLOWING, Phase.CUTTING_OVER, Phase.MOVED, Phase.RETURNING),
    Action.CUTOVER: (Phase.FOLLOWING, Phase.CUTTING_OVER, Phase.MOVED),
    Action.BACK: (Phase.MOVED, Phase.RETURNING, Phase.REOPENING, Phase.RETURNED),
    Action.FINISH: (Phase.MOVED, Phase.RETURNING, Phase.FINISHING),
    Action.ABANDON: tuple(phase for phase in Phase if phase not in (Phase.MOVED, Phase.RETURNING, Phase.FINISHING)),
}
_PHASES_TO_COMPLETE = (Phase.CUTTING_OVER, Phase.RETURNING, Phase.REOPENING, Phase.FINISHING, Phase.ABANDONING)


class Terminal(NamedTuple):
    """Has the functions that tell the user about events, and that show the present progress."""

    say: Callable[[str], object]
    show: Callable[[State, Progress], object]


class _AbandonOrdered(Exception):
    """Stops the copy, so that the next attempt can abandon the move."""


def refusal(action: Action, phase: Phase) -> str:
    """Returns why the action does not fit the phase, or "" if it does."""
    if phase in PHASES_FOR[action]:
        return ""
    return f"`{action}` is not possible in the phase '{phase}', so nothing was changed. {MEANINGS[phase]}"


def end_deserted_return(record: Record) -> None:
    """Gives the writes back to the store if no command waits for the return any more.

    This needs neither the source nor its lock, so it also works while the source is down or a mover hangs. The new
    token keeps that mover from reaching the phase in which it would lift the write fence.
    """
    state = record.read(State)
    if state is None or state.phase != Phase.RETURNING:
        return
    order = record.open_order()
    if order is not None and order.action == Action.BACK:
        return
    record.take_over()
    if record.state.phase == Phase.RETURNING:
        record.advance(replace(record.state, phase=Phase.MOVED), access_change(record.database, Access.FOLLOWED))


def _failure(subject: str, error: Exception, phase: Phase) -> list[str]:
    return [one_line(f"The {subject} has failed: {error}."), MEANINGS[phase]]


@dataclass
class _Switch:
    """Holds what a mover knows about its last cutover or return, which may take several attempts."""

    prepared_for: str = ""  # the id of the order whose work before the pause is done
    warnings: list[str] = field(default_factory=list)  # of that work
    paused_at: float | None = None  # when this mover began to stop the source's writes, on the monotonic clock


class Mover:
    """Runs the move of a record, whose `source` may have a password.

    With the id of an `only_order`, it stands in for a mover that is not running. It then ends when that order is no
    longer open, or at once if another mover has the lock. Otherwise it waits for the lock, and runs until the move has
    ended.
    """

    def __init__(
        self,
        record: Record,
        source: Source,
        identity: Identity,
        terminal: Terminal,
        concurrency: int = DEFAULT_CONCURRENCY,
        only_order: str = "",
    ) -> None:
        self.record = record
        self.source = source
        self.name = identity.name
        self.terminal = terminal
        self.concurrency = concurrency
        self.only_order = only_order
        self.reporter = Reporter(record, source, self.name, lambda progress: terminal.show(record.state, progress))
        self.is_locked_out = False  # whether another mover had the lock at the last attempt
        self.switch = _Switch()
        self._identity = identity

    def run(self) -> None:
        """Outlasts outages of both sides. Raises MoveError or StoreError for a fault that somebody has to mend."""
        with self.reporter.running():
            while True:
                try:
                    if self._attempt():
                        return
                except _AbandonOrdered:
                    continue
                except (MoveError, StoreError) as error:
                    self._report(error)
                    if not is_transient(error):
                        raise
                time.sleep(RETRY_S)

    def _attempt(self) -> bool:
        """Returns whether the mover's work is done."""
        if self.record.read(Identity) != self._identity:
            return True  # another mover has ended the move
        end_deserted_return(self.record)
        with closing(self.source.connect()) as control:
            if catalog.database_id(control) != self._identity.source_id:
                raise MoveError(OTHER_SOURCE)
            self.is_locked_out = not publication.try_lock(control)
            if self.is_locked_out:
                self.reporter.is_active = False
                if not self.only_order:
                    self._tell_once("another mover is running, so this one waits until that one ends")
                return bool(self.only_order)
            self.record.take_over()
            self.reporter.refresh_order()
            self.reporter.is_active = True
            with ExitStack() as resources:
                _Attempt(self, control, resources).run()
        return True

    def _report(self, error: Exception) -> None:
        problem = one_line(str(error))
        if isinstance(error, ExpectationFailed):
            problem = "another command has changed the move's order or record"
        if is_transient(error):
            # While the source is down, no mover can have the lock, and the user should still learn the reason.
            self.reporter.is_active = True
            self._tell_once(f"{problem}; trying again")
        else:
            self.reporter.progress.problem = problem

    def _tell_once(self, problem: str) -> None:
        if problem != self.reporter.progress.problem:
            self.terminal.say(problem)
        self.reporter.progress.problem = problem


class _Attempt:
    """Runs the steps of a mover for as long as its `control` connection, which holds the lock, and its token last.

    A step returns after a bounded piece of work, or after it has saved the next phase.
    """

    def __init__(self, mover: Mover, control: Connection, resources: ExitStack) -> None:
        self._mover = mover
        self._control = control
        self._resources = resources
        self._record = mover.record
        self._cluster = mover.record.cluster
        self._database = mover.record.database
        self._name = mover.name
        self._reporter = mover.reporter
        self._progress = mover.reporter.progress
        self._say = mover.terminal.say
        self._verification: Verification | None = None
        self._switch = mover.switch
        self._announced: Phase | None = None
        self._announced_problems: list[str] = []
        self._has_ended = False

    def run(self) -> None:
        steps = {
            Phase.PREPARING: self._prepare,
            Phase.COPYING: self._copy,
            Phase.FOLLOWING: self._follow,
            Phase.CUTTING_OVER: self._cut_over,
            Phase.MOVED: self._keep_way_back,
            Phase.RETURNING: self._return,
            Phase.REOPENING: self._reopen,
            Phase.RETURNED: self._end_return,
            Phase.FINISHING: self._finish,
            Phase.ABANDONING: self._abandon,
        }
        self._resources.callback(self._cancel_verification)
        self._progress.problem = ""
        while not self._has_ended and self._is_needed():
            phase = self._record.state.phase
            self._announce_phase()
            self._announce_problems()
            self._tend_orders(phase)
            steps[phase]()

    def _announce_phase(self) -> None:
        phase = self._record.state.phase
        if phase != self._announced:
            self._announced = phase
            self._say(f"{self._database}: {phase}. {MEANINGS[phase]}")

    def _announce_problems(self) -> None:
        present = problems(self._record.state, self._progress)
        announced = self._announced_problems
        self._announced_problems = present
        for problem in present:
            if problem not in announced:
                self._say(problem)

    def _is_needed(self) -> bool:
        """A stand-in stays until its order is over, and until one side takes writes."""
        if not self._mover.only_order or self._record.state.phase in _PHASES_TO_COMPLETE:
            return True
        order = self._reporter.order
        return order is not None and order.id == self._mover.only_order

    # -- orders

    def _tend_orders(self, phase: Phase) -> None:
        order = self._reporter.order
        if self._verification is not None and (order is None or order.id != self._verification.order.id):
            self._cancel_verification()
        if order is not None and (reason := refusal(order.action, phase)):
            self._answer(order, False, [reason])

    def _order(self, action: Action) -> Order | None:
        order = self._reporter.order
        return order if order is not None and order.action == action else None

    def _answer(self, order: Order, is_success: bool, lines: list[str]) -> None:
        self._record.save(Answer(order.id, is_success, lines))
        self._reporter.refresh_order()

    def _enter(self, phase: Phase, *statements: Statement) -> None:
        self._progress.activity = ""
        self._record.advance(replace(self._record.state, phase=phase), *statements)

    def _enter_for(self, order: Order, phase: Phase, *statements: Statement) -> None:
        """The mover's copy of the order may be outdated, so the store checks it."""
        self._enter(phase, *statements, self._record.order_guard(order))

    def _on_copy_progress(self) -> None:
        self._announce_phase()
        self._announce_problems()
        if self._order(Action.ABANDON):
            raise _AbandonOrdered

    # -- the way in

    @cached_property
    def _plan(self) -> Plan:
        return self._record.read(Plan) or Plan()  # without a record, the next guard fails

    @cached_property
    def _copier(self) -> Copier:
        mover = self._mover
        return Copier(
            self._record,
            mover.source,
            self._control,
            self._name,
            mover.concurrency,
            self._progress,
            self._on_copy_progress,
        )

    @cached_property
    def _views(self) -> ViewCopier:
        return ViewCopier(self._record, self._mover.source, self._control, self._progress, self._on_copy_progress)

    @cached_property
    def _stream(self) -> ChangeStream:
        # One stream serves all phases, because the source may need seconds to find the position for a new one.
        stream = ChangeStream(self._mover.source, self._name, self._plan.tables, self._record.state.lsn)
        return self._stream_resources.enter_context(stream)

    @cached_property
    def _follower(self) -> Follower:
        follower = Follower(self._record, self._control, self._stream, self._plan)
        self._reporter.current_at = lambda: follower.current_at
        return follower

    @cached_property
    def _rereader(self) -> Rereader:
        source = self._mover.source
        return Rereader(self._record, source, self._name, self._plan.tables, self._progress, self._on_copy_progress)

    @cached_property
    def _stream_resources(self) -> ExitStack:
        return self._resources.enter_context(ExitStack())

    def _follow_until(self, lsn: int, action: Action) -> bool:
        """Applies all commits below the LSN, and no later one. Returns False if the order is withdrawn before that."""
        while self._record.state.lsn < lsn:
            if not self._order(action):
                return False
            self._follower.apply_batch(lsn)
        return True

    def _prepare(self) -> None:
        if order := self._order(Action.ABANDON):
            self._enter_for(order, Phase.ABANDONING)
        else:
            self._copier.begin(self._say)

    def _copy(self) -> None:
        if order := self._order(Action.ABANDON):
            self._enter_for(order, Phase.ABANDONING)
            return
        follower_lsn = self._record.state.lsn
        self._copier.complete(self._plan)
        consistent_lsn = max(self._record.state.copied_at.values(), default=0)
        if follower_lsn < consistent_lsn:
            self._progress.activity = "applying the changes of the meantime"
            self._follower.apply_batch()
            return
        self._views.copy_if_due(self._say)
        self._record.state = replace(self._record.state, copied_at={})
        self._enter(Phase.FOLLOWING)

    def _follow(self) -> None:
        if order := self._order(Action.ABANDON):
            self._enter_for(order, Phase.ABANDONING)
        elif order := self._order(Action.CUTOVER):
            self._approach_cutover(order)
        else:
            self._verify(self._match_store_to_source)
            self._rereader.reread_if_due(self._follower)
            self._views.copy_if_due(self._say)
            self._follower.apply_batch()

    def _approach_cutover(self, order: Order) -> None:
        # Unfit rows come first, because no option overrides them.
        if self._switch.prepared_for != order.id and not self._record.state.unfit:
            if reasons := self._prepare_cutover(order):
                self._answer(order, False, reasons)
                return
            self._switch.prepared_for = order.id
        is_prepared = self._switch.prepared_for == order.id
        self._progress.activity = "catching up for the cutover"
        self._stream.postpone_restart()
        started_at = time.monotonic()
        has_caught_up = self._follow_until(slots.flush_lsn(self._control), Action.CUTOVER)
        if has_caught_up and self._record.state.unfit:
            self._rereader.reread(self._follower)
            if self._record.state.unfit:
                self._answer(order, False, _failure("cutover", self._unfit_rows(), Phase.FOLLOWING))
        elif has_caught_up and is_prepared and time.monotonic() - started_at <= CLOSE_ENOUGH_S:
            self._switch.paused_at = time.monotonic()
            self._enter_for(order, Phase.CUTTING_OVER)

    def _prepare_cutover(self, order: Order) -> list[str]:
        """Does the work that needs no pause of the writes. Returns the lines that refuse the cutover, or none."""
        try:
            self._views.copy()
            if not order.accepts_differences and (differences := self._known_differences()):
                return differences
            schema_log.open_log(self._cluster, self._database, self._control)
            self._progress.activity = "adding the triggers to the source"
            write_fence.prepare_write_fence(self._control, self._name, WRITE_FENCE_TIMEOUT_S)
            self._views.copy()  # the pause would have to copy a view that was refreshed meanwhile
        except (WriteFenceBlocked, UnfitRows) as error:
            return _failure("cutover", error, Phase.FOLLOWING)
        return []

    def _known_differences(self) -> list[str]:
        """Returns the lines that refuse a cutover, or none if the sides are not known to differ."""
        self._progress.activity = "comparing the schema"
        differences = known_differences(self._record, self._control)
        if not differences:
            return []
        return [
            one_line(f"The cutover is refused, because the sides differ: {listed(differences, '; ')}."),
            "Remove the differences and run `txstore move verify`, or cut over with --accept-differences.",
            MEANINGS[Phase.FOLLOWING],
        ]

    def _unfit_rows(self) -> UnfitRows:
        return UnfitRows("; ".join(problems(self._record.state, self._progress)))

    def _cut_over(self) -> None:
        order = self._order(Action.CUTOVER)
        if order is None:
            self._give_writes_back_to_source()
            return
        try:
            if not self._drain_source():
                return
            self._enter_for(order, Phase.MOVED, access_change(self._database, Access.FOLLOWED))
        except (MoveError, StoreError) as error:
            if is_transient(error):
                raise
            self._give_writes_back_to_source()
            self._answer(order, False, _failure("cutover", error, Phase.FOLLOWING))
            if not isinstance(error, WriteFenceBlocked | UnfitRows):
                raise
            return
        # The store is open now, so no later error may lift the write fence.
        outcome = "The store takes the writes now."
        if self._switch.paused_at is not None:  # otherwise an earlier mover has stopped them
            pause_s = time.monotonic() - self._switch.paused_at
            outcome = f"The store takes the writes now, {pause_s:.1f} s after the source stopped taking them."
        self._answer(order, True, [outcome])
        self._drop_slot()  # a stand-in ends before the way back would do that

    def _drain_source(self) -> bool:
        """Stops the source's writes, and gives the store all that it has. Returns False if the order is withdrawn."""
        record = self._record
        write_fence.raise_write_fence(self._control, self._name, WRITE_FENCE_TIMEOUT_S)
        with locks.brief_waits(self._control):
            if not self._follow_until(slots.flush_lsn(self._control), Action.CUTOVER):
                return False
            if record.state.unfit:
                raise self._unfit_rows()
            schema_watch.check_schema(self._control, self._plan.fingerprints, is_final=True)
            views.refuse_running_refresh(self._control)
            self._views.copy()
            sequences = catalog.read_sequences(self._control)
        writing.set_sequences(self._cluster, self._database, sequences, record.guard())
        way_back.begin(self._control, self._name, dump.now(self._cluster))
        return True

    def _give_writes_back_to_source(self) -> None:
        write_fence.lift_write_fence(self._control, self._name)
        self._enter(Phase.FOLLOWING)

    # -- the way back

    @cached_property
    def _way_back(self) -> WayBack:
        self._drop_slot()
        schema_log.open_log(self._cluster, self._database, self._control)  # the source may have changed
        return WayBack(self._cluster, self._database, self._control, self._name)

    def _drop_slot(self) -> None:
        self._stream_resources.close()
        slots.drop_slot(self._control, self._name)

    def _update_source(self) -> int:
        """Gives the source all commits up to now, and returns their timestamp."""
        started_at = time.time()
        migration_count = self._way_back.migration_count
        ts = self._way_back.catch_up()
        if self._way_back.migration_count != migration_count:
            self._cancel_verification()  # its snapshot may no longer fit the source's schema, so it begins again
        self._reporter.current_at = lambda: started_at
        return ts

    def _keep_way_back(self) -> None:
        if order := self._order(Action.FINISH):
            self._enter_for(order, Phase.FINISHING, access_change(self._database, Access.OPEN))
        elif order := self._order(Action.BACK):
            self._approach_return(order)
        elif order := self._order(Action.CUTOVER):
            self._answer(order, True, ["The store takes the writes now."])
        else:
            self._verify(self._match_source_to_store)
            self._update_source()
            time.sleep(WAY_BACK_PAUSE_S)

    def _approach_return(self, order: Order) -> None:
        self._progress.activity = "catching up for the return"
        if self._switch.prepared_for != order.id:
            self._switch.warnings = self._view_warnings()
            self._switch.warnings += role_defaults.send_back(self._cluster, self._database, self._control, self._name)
            self._switch.prepared_for = order.id
        started_at = time.monotonic()
        self._update_source()
        if time.monotonic() - started_at <= CLOSE_ENOUGH_S:
            self._enter_for(order, Phase.RETURNING, access_change(self._database, Access.CLOSED))

    def _view_warnings(self) -> list[str]:
        differing = differing_views(self._record, self._mover.source, self._update_source())
        warning = f"These materialized views have other rows there than in the store: {listed(differing)}."
        return [one_line(warning)] if differing else []

    def _return(self) -> None:
        order = self._order(Action.BACK)
        reopening = access_change(self._database, Access.FOLLOWED)
        if order is None:
            self._enter(Phase.MOVED, reopening)
            return
        try:
            with locks.brief_waits(self._control):
                self._update_source()
                catalog.set_sequences(self._control, reading.read_sequences(self._cluster, self._database))
        except (MoveError, StoreError) as error:
            if not is_transient(error):
                self._enter(Phase.MOVED, reopening)
                self._answer(order, False, _failure("return", error, Phase.MOVED))
            raise
        self._enter_for(order, Phase.REOPENING)

    def _reopen(self) -> None:
        write_fence.lift_write_fence(self._control, self._name)
        self._confirm_return()  # the removal may have to wait for the application's readers
        self._progress.activity = "removing the move's objects from the source"
        publication.remove_all(self._control, self._name)
        self._enter(Phase.RETURNED)

    def _end_return(self) -> None:
        if order := self._order(Action.ABANDON):
            self._enter_for(order, Phase.ABANDONING)
            return
        self._confirm_return()
        self._has_ended = True

    def _confirm_return(self) -> None:
        if order := self._order(Action.BACK):
            outcome = "The source takes the writes again, and has every commit of the store."
            self._answer(order, True, [outcome, *self._switch.warnings])

    # -- the ends

    def _finish(self) -> None:
        self._stream_resources.close()
        # The source gets no more rows, so these values are past all that it has.
        catalog.set_sequences(self._control, reading.read_sequences(self._cluster, self._database), is_strict=False)
        publication.remove_all(self._control, self._name, keeps_write_fence=True)
        self._record.delete()
        self._has_ended = True

    def _abandon(self) -> None:
        self._stream_resources.close()
        publication.remove_all(self._control, self._name)
        schema.drop_database(self._cluster, self._database, self._record.guard())
        self._record.delete()
        self._has_ended = True

    # -- verification

    def _verify(self, match: Match) -> None:
        """Begins or goes on with an ordered verification."""
        order = self._order(Action.VERIFY)
        if order is None:
            self._progress.activity = ""
            return
        if self._verification is None:
            self._verification = Verification(order, self._record, self._progress)
        if (answer := self._verification.advance(match)) is not None:
            self._verification = None
            self._answer(order, answer.is_success, answer.lines)

    def _match_store_to_source(self, resources: ExitStack) -> MatchingPoint | None:
        self._progress.activity = WAITING_FOR_SNAPSHOT
        snapshot, lsn = open_new_snapshot(self._mover.source, self._name, SNAPSHOT_WAIT_S, resources)
        self._progress.activity = "catching up for the verification"
        if not self._follow_until(lsn, Action.VERIFY):
            return None
        self._rereader.reread_from(snapshot)
        try:
            self._views.copy_from(snapshot)
        except SourceUnavailable:  # a REFRESH has come between, so the next step takes a newer snapshot
            return None
        return point_for_store(self._record, self._control, snapshot)

    def _match_source_to_store(self, resources: ExitStack) -> MatchingPoint:
        ts = self._update_source()
        snapshot = resources.enter_context(snapshots.open_snapshot(self._mover.source))
        return point_for_source(self._record, self._control, snapshot, ts)

    def _cancel_verification(self) -> None:
        if self._verification is not None:
            self._verification.cancel()
        self._verification = None
