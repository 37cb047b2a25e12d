"""Finds the two usual causes of slow statements: a missing index, and an N+1 loop.

The nodes name the suspects (nodes/sql/index_advice.py and nodes/gateway/statistics/loops.py). These rules judge whether
they matter, from the stored statistics of a `Selection`. Each yields its costliest advice first.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from django.db.models import F, QuerySet, Sum
from django.urls import reverse

from monitoring.advice.base import Advice
from monitoring.models import LoopUsage, ScanUsage
from monitoring.workload.statements import Figures, Selection, statement_id
from monitoring.workload.usage import UsageModel
from txstore.protocol.visibility import Visibility

MIN_SCANS = 5  # fewer are a one-off, for which an index is not worth its cost in every write
READS_PER_ROW = 20  # if a statement returns more of what it reads, a scan is about as fast as an index
MAX_RETURNED_ROWS = 5_000  # in one call; a search gives up an index that finds so many on a shard
MIN_LOOPS = 2
# A frequent statement now and then looks like a loop by chance. So loops must make this share of its calls.
MIN_LOOP_SHARE = 0.05
MAX_SUSPECTS = 20  # each costs a look-up, and the dashboard refreshes often

TableVersion = Callable[[str, str], int | None]
"""Takes a database and a table, and returns the table's present version, or None if that is unknown."""

_LOOP_REMEDIES = {
    "INSERT": "Insert all rows with one statement. In Django, collect the objects and pass them to bulk_create().",
    "UPDATE": "Change all rows with one statement. In Django, use update() on a QuerySet, or bulk_update().",
    "DELETE": "Delete all rows with one statement. In Django, call delete() on a QuerySet.",
}
_AGGREGATE = re.compile(r"SELECT (count|sum|avg|min|max) ?\(", re.IGNORECASE)
_AGGREGATE_REMEDY = (
    "Compute all values with one statement. In Django, add annotate() to the first query, for example with Count()."
)
_READ_REMEDY = (
    "Read all rows at once. In Django, add select_related() to the first query if the loop follows a foreign key, or"
    " prefetch_related() if it reads a set of related objects. For a list of keys, use in_bulk()."
)


def missing_indexes(selection: Selection, version_of: TableVersion, visibility: Visibility) -> Iterator[Advice]:
    """Advises on each index that would spare a frequent statement most of the rows that it reads."""
    sums = {name: Sum(name) for name in ("calls", "rows", "rows_read")}
    scans = _suspects(ScanUsage, selection).annotate(**sums)
    wasteful = scans.filter(
        calls__gte=MIN_SCANS, rows_read__gte=READS_PER_ROW * F("rows"), rows__lte=MAX_RETURNED_ROWS * F("calls")
    )
    advised = set[tuple[str, str]]()
    suspects = list(wasteful.order_by("-rows_read", "text")[:MAX_SUSPECTS])
    for scan in suspects:
        if any(_extends(other, scan) for other in suspects):
            continue
        index = (scan["database"], scan["ddl"])
        # A table that has changed may have got the index. If not, its statement soon has scans of the new version.
        if index not in advised and version_of(scan["database"], scan["table"]) == scan["version"]:
            advised.add(index)
            yield _missing_index(scan, visibility.shows_namespaces([scan["namespace"]]))


def _extends(longer: Figures, scan: Figures) -> bool:
    """Returns whether one index serves both, as for the count and the page of a paginator."""
    is_same_table = all(longer[name] == scan[name] for name in ("namespace", "table", "version"))
    length = len(scan["columns"])
    return is_same_table and len(longer["columns"]) > length and longer["columns"][:length] == scan["columns"]


def _missing_index(scan: Figures, may_read: bool) -> Advice:
    calls = scan["calls"]
    cause = f"The table {scan['table']} lacks an index"
    returned = f"{scan['rows'] / calls:,.1f}".removesuffix(".0")
    evidence = (
        f"A statement has read {scan['rows_read'] // calls:,} rows to find {returned}, on average over {calls:,} calls."
    )
    if not may_read:
        return Advice(cause, evidence, "A user who may read this database sees the index here.", _list_link())
    return Advice(
        cause=f"{cause} on ({', '.join(scan['columns'])})",
        evidence=evidence,
        remedy=f"Create this index in the database {scan['database']}. Reads and writes go on meanwhile. In Django,"
        " add it to the model's Meta.indexes instead, and migrate.",
        link=_link(scan),
        statements=(("The statement", scan["text"]),),
        ddl=scan["ddl"],
    )


def loops(selection: Selection, visibility: Visibility) -> Iterator[Advice]:
    """Advises on each statement that an application keeps sending once for each item."""
    sums = {name: Sum(name) for name in ("loops", "calls", "total_s")}
    repeated = _suspects(LoopUsage, selection).annotate(**sums).filter(loops__gte=MIN_LOOPS)
    for loop in repeated.order_by("-total_s", "text")[:MAX_SUSPECTS]:
        stored = Selection(selection.interval, database=loop["database"], text=loop["text"]).rows()
        all_calls = stored.aggregate(total=Sum("calls"))["total"]
        if all_calls and loop["calls"] >= MIN_LOOP_SHARE * all_calls:
            yield _loop(loop, visibility.shows_namespaces([loop["namespace"]]))


def _loop(loop: Figures, may_read: bool) -> Advice:
    count = loop["loops"]
    cause = f"An N+1 loop repeats a statement {round(loop['calls'] / count):,} times"
    evidence = (
        f"The loop has run {count:,} times. Its calls took {1_000 * loop['total_s'] / count:,.0f} ms each time, not"
        " counting the network and the application."
    )
    read_remedy = _AGGREGATE_REMEDY if _AGGREGATE.match(loop["text"]) else _READ_REMEDY
    remedy = _LOOP_REMEDIES.get(loop["text"].partition(" ")[0].upper(), read_remedy)
    before = [("Before the loop", loop["before"])] if loop["before"] else []
    if not may_read:
        return Advice(cause, evidence, remedy, _list_link())
    return Advice(
        cause=f"{cause} in the view {loop['view']}" if loop["view"] else cause,
        evidence=evidence,
        remedy=remedy,
        link=_link(loop),
        statements=(*before, ("Repeated", loop["text"])),
    )


def _suspects(model: UsageModel, selection: Selection) -> QuerySet[ScanUsage | LoopUsage, Figures]:
    """Returns the model's groups for all statements, or for the one that the selection names."""
    groups = selection.interval.of(model)
    return groups if selection.text is None else groups.filter(database=selection.database, text=selection.text)


def _link(suspect: Figures) -> str:
    return reverse("monitoring:statement", args=[statement_id(suspect["database"], suspect["text"])])


def _list_link() -> str:
    return reverse("monitoring:statements")
