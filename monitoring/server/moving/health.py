"""Turns the records of the moves into the facts of the health check `moves`. It never connects to a source."""

from __future__ import annotations

from monitoring import collect
from monitoring.checks.rules import MoveFacts, MovesPoll
from monitoring.server.moving import status
from monitoring.server.moving.record import Phase, Summary, summaries
from txstore.errors import StoreError

TIMEOUT_S = 3.0  # a store that does not answer must not hold the threads of the worker, which sends the alerts


def poll_moves() -> MovesPoll:
    """Returns the facts of all moves. The health check finds this function through the setting MOVE_CONDITIONS."""
    try:
        return MovesPoll([move_facts(summary) for summary in summaries(collect.cluster(), TIMEOUT_S)])
    except StoreError as error:
        # All staff can read a check's message, and the error's own could name another user's transaction.
        return MovesPoll(error=f"the records of the moves cannot be read ({error.code})")


def move_facts(summary: Summary) -> MoveFacts:
    phase = summary.state.phase
    progress = summary.progress
    if phase == Phase.RETURNED:  # nothing is left at the source, and no mover is needed
        return MoveFacts(summary.database, phase)
    slot = status.slot_size(progress) if phase in status.PHASES_WITH_SLOT else None
    return MoveFacts(
        summary.database,
        phase,
        absent_s=None if progress.is_alive else status.silent_s(progress),
        # A mover that has died before its first report has left no time from which its silence could count.
        has_stopped=progress.has_stopped or not progress.reported_at,
        stops_writes=phase in (Phase.CUTTING_OVER, Phase.RETURNING, Phase.REOPENING),
        slot_bytes=slot.retained_bytes if slot else None,
        slot_room_bytes=slot.room_bytes if slot else None,
        way_back_lag_s=status.lag_s(progress) if phase == Phase.MOVED else None,
        unfit_rows=status.unfit_counts(summary.state),
    )
