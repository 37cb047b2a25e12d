"""Puts the record of a move into words, for the terminal and for the admin."""

from __future__ import annotations

import shlex
import time
from typing import NamedTuple

from monitoring.pages.charts import format_age, format_bytes
from monitoring.server.moving import unfit
from monitoring.server.moving.findings import listed
from monitoring.server.moving.record import Phase, Progress, State, Summary
from txstore.config.data_dir import MANAGE
from txstore.wording import counted

PHASES_WITH_SLOT = (Phase.PREPARING, Phase.COPYING, Phase.FOLLOWING, Phase.CUTTING_OVER, Phase.ABANDONING)
MEANINGS = {
    Phase.PREPARING: "The application writes to the source, while the slot and the schema are made.",
    Phase.COPYING: "The application writes to the source, while its rows are copied.",
    Phase.FOLLOWING: "The application writes to the source, and the store follows it.",
    Phase.CUTTING_OVER: "The source's writes are being stopped, and the store does not take any yet.",
    Phase.MOVED: "The application writes to the store, and the source follows it.",
    Phase.RETURNING: "The store's writes are stopped, and the source does not take any yet.",
    Phase.REOPENING: "The source has all commits of the store, and is being opened for writes.",
    Phase.RETURNED: "The application writes to the source again, and the store's copy is outdated.",
    Phase.FINISHING: "The application writes to the store, and the way back is being removed.",
    Phase.ABANDONING: "The application writes to the source, and the move is being removed.",
}
UNFIT_ADVICE = "the move goes on without these rows, but allows no cutover: correct or delete them at the source"
SHOWN_UNFIT_ROWS = 20
# These are the subcommands that a user may want next, with their purposes.
_CHOICES = {
    Phase.FOLLOWING: (("To compare both sides", "verify"), ("To switch to the store", "cutover")),
    Phase.MOVED: (("To stay in the store", "finish"), ("To return to the source", "back")),
    Phase.RETURNED: (("To drop the store's copy", "abandon"),),
}


class Fact(NamedTuple):
    """One line about a move."""

    label: str
    text: str


class SlotSize(NamedTuple):
    """Says how much of its log the source keeps for the slot, and how much more it would keep, if there is a limit."""

    retained_bytes: int
    room_bytes: int | None


def describe(summary: Summary) -> list[str]:
    """Returns the lines of `move status` for one move."""
    phase = summary.state.phase
    details = facts(summary)
    details += [Fact("Problem", problem) for problem in problems(summary.state, summary.progress)]
    details += next_commands(summary)
    return [f"{summary.database}: {phase}. {MEANINGS[phase]}", *(f"  {label}: {text}" for label, text in details)]


def problems(state: State, progress: Progress) -> list[str]:
    """Returns why the mover waits or has stopped, and the unfit rows. These lines can quote keys and values."""
    return [*filter(None, [progress.problem]), *_unfit_rows(state)]


def _unfit_rows(state: State) -> list[str]:
    """Returns lines that name the first unfit rows and say what to do, or no line if there are none."""
    lines = unfit.descriptions(state.unfit)
    if len(lines) > SHOWN_UNFIT_ROWS:
        lines[SHOWN_UNFIT_ROWS:] = [f"the source has {unfit_counts(state)}"]
    return [*lines, UNFIT_ADVICE] if lines else []


def unfit_counts(state: State) -> str:
    """Returns how many unfit rows each table has, without a key or a value, or "" if there are none."""
    counts = []
    for entry in state.unfit.values():
        count = f"over {unfit.MAX_ROWS} unfit rows" if entry.is_suspended else counted(len(entry.rows), "unfit row")
        counts.append(f"{count} in {entry.name}")
    return listed(counts)


def one_line_progress(state: State, progress: Progress) -> str:
    """Returns the line that a running mover shows."""
    parts = []
    if state.phase == Phase.COPYING:
        parts.append(_copied(progress))
    if state.phase == Phase.FOLLOWING:
        parts.append(f"the store is {_age(progress.lag_s)} behind")
    if state.phase == Phase.MOVED:
        parts.append(f"the source is {_age(progress.lag_s)} behind")
    if state.phase in (Phase.COPYING, Phase.FOLLOWING):
        parts.append(f"the slot keeps {format_bytes(progress.slot_bytes)}")
    parts += filter(None, [unfit_counts(state), progress.activity, progress.problem])
    return f"{state.phase}: {'; '.join(parts)}" if parts else str(state.phase)


def facts(summary: Summary) -> list[Fact]:
    """Returns what matters in the move's phase. It leaves out the problem, which can quote the key of a row."""
    phase = summary.state.phase
    progress = summary.progress
    lines = [Fact("Source", summary.identity.source)]
    if phase == Phase.RETURNED:
        return lines
    lines.append(Fact("Mover", _mover(progress)))
    if phase == Phase.COPYING:
        lines.append(Fact("Copied", _copied(progress)))
    if phase in (Phase.FOLLOWING, Phase.MOVED):
        lag = _age(lag_s(progress))
        lines.append(Fact("Lag", lag if progress.is_alive else f"up to {lag}"))
    if phase in PHASES_WITH_SLOT and progress.reported_at:
        lines.append(Fact("Slot", _slot(progress)))
    return lines


def next_commands(summary: Summary) -> list[Fact]:
    """Returns the commands that lead on, with their purposes. There are none while the user only has to wait."""
    phase = summary.state.phase
    database = f"--database {shlex.quote(summary.database)}"
    choices: tuple[tuple[str, str], ...] = _CHOICES.get(phase, ())
    if summary.state.unfit:
        choices = tuple(choice for choice in choices if choice[1] != "cutover")
    commands = []
    if not summary.progress.is_alive and phase != Phase.RETURNED:
        commands.append(Fact("To resume", f"{MANAGE} move start {shlex.quote(summary.identity.source)} {database}"))
        if phase in (Phase.PREPARING, Phase.COPYING, Phase.FOLLOWING):
            choices = (("To give up, and drop the slot", "abandon"),)
    return commands + [Fact(purpose, f"{MANAGE} move {subcommand} {database}") for purpose, subcommand in choices]


def silent_s(progress: Progress) -> float:
    """Returns the age of the last report, or 0 if the mover is alive or has never reported."""
    if progress.is_alive or not progress.reported_at:
        return 0.0
    return max(0.0, time.time() - progress.reported_at)


def lag_s(progress: Progress) -> float:
    """Returns the lag, which goes on growing while no mover runs."""
    return progress.lag_s + silent_s(progress)


def slot_size(progress: Progress) -> SlotSize:
    """Only a mover asks the source. Without one, this is an estimate."""
    return slot_size_after(progress, silent_s(progress))


def slot_size_after(progress: Progress, elapsed_s: float) -> SlotSize:
    """Assumes that the source's log has gone on growing as it last did."""
    growth_bytes = round(progress.wal_bytes_per_s * elapsed_s)
    room_bytes = progress.slot_room_bytes
    if room_bytes is not None:
        room_bytes = max(0, room_bytes - growth_bytes)
    return SlotSize(progress.slot_bytes + growth_bytes, room_bytes)


def _mover(progress: Progress) -> str:
    if not progress.reported_at:
        return "has not reported yet"
    if progress.has_stopped:
        return f"stopped on {progress.host} {_age(silent_s(progress))} ago"
    if not progress.is_alive:
        return f"silent for {_age(silent_s(progress))}, last seen on {progress.host}"
    return f"runs on {progress.host} ({progress.activity})" if progress.activity else f"runs on {progress.host}"


def _copied(progress: Progress) -> str:
    total_rows = max(progress.total_rows, progress.copied_rows)  # the estimate may be too low
    tables = f"{progress.copied_tables} of {progress.total_tables} tables"
    return f"{tables}, {progress.copied_rows:,} of about {total_rows:,} rows"


def _slot(progress: Progress) -> str:
    size = slot_size(progress)
    retained = f"{'keeps' if progress.is_alive else 'probably keeps'} {format_bytes(size.retained_bytes)} of log"
    if size.room_bytes is None:
        return f"{retained}, without a limit"
    return f"{retained}, with room for {format_bytes(size.room_bytes)} more"


def _age(seconds: float) -> str:
    return format_age(round(seconds * 1000))
