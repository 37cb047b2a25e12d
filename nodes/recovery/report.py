"""Words what a recovery will lose, for the operator who must confirm it."""

from __future__ import annotations

from collections.abc import Iterable

from nodes.recovery.files import REPORT
from nodes.recovery.rebuild import Rebuild
from txstore.protocol import ids
from txstore.protocol.ids import node_names

SHOWN_TXNS = 10
_ACCESS = (
    "Access that was taken away later stays away, unless only the lost nodes knew of that. Check the latest changes."
)


class LossReport:
    """Describes the loss if the cluster is rebuilt as of `ts`: from the archive if it `uses_archive`, or else from the
    survivors. It must be created before `rebuild` changes the stores.

    `archived_ts` is the end of the archive, or 0. At least `unarchived_commits` were acknowledged after it.
    """

    def __init__(self, rebuild: Rebuild, uses_archive: bool, archived_ts: int, unarchived_commits: int) -> None:
        self.ts = archived_ts if uses_archive else rebuild.ts
        lost = rebuild.lost_after(self.ts)
        # The commits come first, by timestamp, and then the transactions whose outcome is unknown (0).
        ordered = sorted(lost, key=lambda txn: (not lost[txn], lost[txn], txn))
        tables = rebuild.tables_of(lost, self.ts)
        self._txns = [_txn_line(txn, lost[txn], tables[txn]) for txn in ordered]
        self._summary = [f"Warning: {warning}." for warning in rebuild.warnings]
        self._summary += self._source(rebuild, uses_archive, archived_ts)
        self._summary.append("All later transactions will be lost, even if they were acknowledged.")
        self._summary.append(_ACCESS)
        if (newest_ts := max([rebuild.newest_commit_ts(), *lost.values()])) > self.ts:
            seconds = ((newest_ts >> 16) - (self.ts >> 16)) / 1000
            self._summary.append(f"Commits went on for at least {seconds:,.1f} s, until {time_of(newest_ts)}.")
        if min(newest_ts, rebuild.outcome_horizon()) > self.ts:
            self._summary.append(f"The list may lack those that began before {time_of(rebuild.outcome_horizon())}.")
        more = "The lost nodes may have had more."
        # The archivers also count the commits of nodes that were lost later, of which the survivors know nothing.
        if self.ts <= archived_ts and unarchived_commits > len(lost):
            more = f"With those of the lost nodes, there were at least {unarchived_commits:,}."
        self._summary.append(f"The survivors know of {len(lost)} such transactions. {more}")
        if lost:
            self._summary.append("Each may have changed further tables, on shards that the survivors lack.")

    def _source(self, rebuild: Rebuild, uses_archive: bool, archived_ts: int) -> list[str]:
        """Returns the lines that say where the data comes from, and what else than commits is lost with that."""
        reach = f"every transaction up to {time_of(self.ts)} (timestamp {self.ts})."
        survivors = f"The survivors ({node_names(rebuild.members)})"
        repeats = "so a request that is repeated may run twice"
        if uses_archive:
            reason = rebuild.obstacle or f"they are complete up to {time_of(rebuild.ts)}"
            return [
                f"{survivors} get all data from the archive: {reason}.",
                f"It has no idempotency keys and no outcomes of transactions, {repeats}.",
                f"The archive has {reach}",
            ]
        lines = []
        if rebuild.forgotten:
            lines.append(f"The idempotency keys and outcomes in {', '.join(rebuild.forgotten)} are lost, {repeats}.")
        if archived_ts > self.ts:
            lines.append(f"The archive reaches {time_of(archived_ts)}. To use it instead, add `--from archive`.")
        return [*lines, f"{survivors} have {reach}"]

    def short_text(self) -> str:
        """Returns the report with only the first few transactions."""
        lines = [*self._summary, *(f"  {line}" for line in self._txns[:SHOWN_TXNS])]
        if len(self._txns) > SHOWN_TXNS:
            lines.append(f"  and {len(self._txns) - SHOWN_TXNS} more, which {REPORT} will list")
        return "\n".join(lines)

    def full_text(self) -> str:
        return "".join(f"{line}\n" for line in self._summary + self._txns)


def _listed(names: Iterable[str]) -> str:
    """Joins the names of objects. Their owners choose them, so they must not forge a line or steer the terminal."""
    return ", ".join(name if name.isprintable() else repr(name) for name in sorted(names))


def _txn_line(txn: bytes, commit_ts: int, tables: set[str]) -> str:
    """Describes a lost transaction. `commit_ts` is 0 if its outcome is unknown."""
    names = _listed(tables)
    return f"{ids.to_text(txn)}  {time_of(commit_ts) if commit_ts else 'outcome unknown'}  {names or 'tables unknown'}"


def time_of(ts: int) -> str:
    return ids.time_at(ts).isoformat(" ", "milliseconds")
