"""Checks whether a source can be moved, and estimates what that takes. It changes nothing at the source.

The store itself judges the schema and the queries, in a *scratch database*. One check runs at a time, so that database
has a fixed name, and the next check drops what a killed one has left. The check creates no roles: the built-in
`postgres` stands for all of them.
"""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from monitoring.pages.charts import format_age, format_bytes
from monitoring.server import store
from monitoring.server.moving import record
from monitoring.server.moving.access import find_database, submit
from monitoring.server.moving.errors import MoveError
from monitoring.server.moving.findings import Finding, listed
from monitoring.server.moving.queries import QueryTrial
from monitoring.server.moving.schema import SchemaBuilder, is_refusal, read_plans
from monitoring.server.moving.settings import SettingsPlan
from monitoring.server.moving.source import catalog, obstacles
from monitoring.server.moving.source import settings as source_settings
from monitoring.server.moving.source.address import Connection, Source, source_errors
from monitoring.server.moving.source.dump import dump_schema
from monitoring.server.moving.source.settings import SortSample
from txstore.client import Cluster
from txstore.errors import LockLost, StoreError
from txstore.protocol.namespaces import BUILT_IN
from txstore.protocol.requests import LOCALE_SETTINGS, DatabaseInfo, Statement, StatementContext, writes_dollars
from txstore.protocol.roles import NAME_BYTES

SCRATCH_DATABASE = "txstore_move_check"
OTHER_CHECK_WAIT_S = 600.0
LOCK_TTL_S = 15.0  # a check waits this long after one that was killed
LINE_WIDTH = 118

# The estimates use these rates, which are a little below those of three compiled nodes on two cores. There, `make move`
# copied 5 million entries with 1 GB in 136 s, and each node then had 1.2 times the source's size. An *entry* is a row
# of a table or of one of its indexes.
SCHEMA_OBJECTS_PER_S = 80
COPIED_ENTRIES_PER_S = 50_000
COPIED_BYTES_PER_S = 15_000_000
SHORTEST_COPY_S = 2.0
DISK_BYTES_PER_SOURCE_BYTE = 1.5  # for one replica
LOG_BYTES_PER_NODE = 256 << 20  # after a copy of 64 MiB, each node had about 200 MiB beside its replicas

_INDEX_COUNTS = "SELECT indrelid, count(*) FROM pg_index WHERE NOT indisprimary GROUP BY 1"
_ISOLATION = Finding(
    "The store has PostgreSQL's isolation levels, but SERIALIZABLE takes locks, and a transaction can fail with 40001"
    " at any level when a node fails.",
    "Let the application run such a transaction again (docs/reference/isolation.md, docs/how-to/connecting.md).",
)
_LOCALE_REMEDY = (
    "Install the locale on all hosts of the store, as with `localedef -i de_DE -f UTF-8 de_DE.UTF-8`, and restart the"
    " nodes."
)
_LIBRARY_REMEDY = (
    "Give the source and the store's hosts the same version of the C library or of ICU. Or restore the source into a"
    " database with UTF8 and the collation that you want, and move that."
)


@dataclass
class Estimate:
    """Says how large the source is, and what its copy takes. `disk_bytes` counts all nodes."""

    tables: int = 0
    rows: int = 0
    source_bytes: int = 0
    copy_s: float = 0.0
    disk_bytes: int = 0
    free_bytes: int = 0


@dataclass
class CheckReport:
    """The result of a check. A move starts only without `obstacles`. `facts` say what was tried."""

    obstacles: list[Finding] = field(default_factory=list)
    differences: list[Finding] = field(default_factory=list)
    facts: list[str] = field(default_factory=list)
    estimate: Estimate = field(default_factory=Estimate)

    def lines(self) -> list[str]:
        """Returns the report for the terminal. It ends with the obstacles, so that these stay on the screen."""
        estimate = self.estimate
        copy_ms = round(max(estimate.copy_s, SHORTEST_COPY_S) * 1000)
        expected = [
            f"The source has {estimate.tables:,} tables with about {estimate.rows:,} rows, in"
            f" {format_bytes(estimate.source_bytes)} with their indexes.",
            f"The copy should take about {format_age(copy_ms)}. The nodes together need about"
            f" {format_bytes(estimate.disk_bytes)} of disk space, and have {format_bytes(estimate.free_bytes)} free."
            f" That includes {format_bytes(LOG_BYTES_PER_NODE)} for each node's logs, however small the source is.",
        ]
        lines = [line for fact in [*self.facts, *expected] for line in _wrapped(fact, "", "")]
        for title, findings in (("Differences", self.differences), ("Obstacles", self.obstacles)):
            lines += ["", f"{title} ({len(findings)}):"] if findings else []
            for finding in findings:
                lines += _wrapped(finding.problem, "- ", "  ") + _wrapped(f"Remedy: {finding.remedy}", "  ", "  ")
        verdict = "Remove the obstacles, and check again." if self.obstacles else "The check has found no obstacle."
        return [*lines, "", f"{verdict} Nothing was changed at the source."]


def _name_obstacles(cluster: Cluster, database: str) -> list[Finding]:
    other_name = "Choose another name with --database NAME."
    if database in BUILT_IN or database.startswith("txstore_"):
        return [Finding(f"The name {database} belongs to the store's own databases.", other_name)]
    if not 0 < len(database.encode()) <= NAME_BYTES:
        return [Finding(f"The name of a database has 1 to {NAME_BYTES} bytes.", other_name)]
    if any(move.database == database for move in record.summaries(cluster)):
        return [Finding(f"A move into {database} exists already.", f"See `txstore move status`. {other_name}")]
    if find_database(cluster, database) is not None:
        return [Finding(f"The store has a database {database} already.", f"{other_name} Or drop that database.")]
    return []


def check(
    cluster: Cluster,
    source: Source,
    database: str,
    show: Callable[[str], None],
    mapped: dict[str, str] | None = None,
    *,
    converts_encoding: bool = False,
    is_thorough: bool = True,
) -> CheckReport:
    """Checks a move into `database`. `show` gets a few words whenever the check advances.

    `mapped` is as for `RolePlan`. Unless it `is_thorough`, the check finds only the obstacles that would change results
    silently or end the move. It then leaves out the schema and the rows, which the mover judges as it copies them.
    """
    report = CheckReport()
    with source.connect() as conn:
        with source_errors():
            conn.execute("SET default_transaction_read_only = on")
        report.obstacles += _name_obstacles(cluster, database) + obstacles.catalog_obstacles(conn)
        if not obstacles.is_supported_version(conn):
            return report
        report.obstacles += [] if converts_encoding else obstacles.encoding_obstacles(conn)
        role_plan, settings = read_plans(conn, database, mapped)
        report.obstacles += role_plan.obstacles() + settings.obstacles() + _money_obstacles(conn, settings)
        object_count = 0
        with _scratch_lock(cluster, show):
            report.obstacles += _try_locales(cluster, conn, settings)
            if is_thorough:
                object_count = _try_schema(cluster, source, conn, role_plan.admin, report, show)
        if is_thorough:
            unfit_values, unread_tables = obstacles.value_findings(conn, catalog.list_tables(conn), show)
            report.obstacles += unfit_values
            report.differences += [*obstacles.differences(conn), _ISOLATION, *_identity_notes(conn)]
            report.differences += role_plan.notes() + settings.notes() + unread_tables
        report.estimate = _estimate_copy(conn, object_count)
    _estimate_disks(cluster, report)
    return report


def _money_obstacles(conn: Connection, settings: SettingsPlan) -> list[Finding]:
    locales = {value for _, name, value in settings.assignments() if name == "lc_monetary"}
    foreign = sorted(locale for locale in locales if not writes_dollars(locale))
    if not foreign or not (users := obstacles.users_of_money(conn)):
        return []
    problem = (
        f"The store reads and shows the type money only as dollars, and not under the lc_monetary {listed(foreign)}."
        f" These objects use it: {listed(users)}."
    )
    return [Finding(problem, "Change them to numeric, in a session that has that lc_monetary.")]


def _identity_notes(conn: Connection) -> list[Finding]:
    tables = catalog.tables_without_identity(conn)
    problem = (
        f"These tables have no usable replica identity: {listed(tables)}. The move sets REPLICA IDENTITY FULL until it"
        " ends, so the source logs more for their updates and deletes."
    )
    remedy = "Give a large one a primary key before the move, because each change otherwise searches the whole table."
    return [Finding(problem, remedy)] if tables else []


def _try_schema(
    cluster: Cluster, source: Source, conn: Connection, admin: str, report: CheckReport, show: Callable[[str], None]
) -> int:
    """Tries the schema and the queries in the scratch database, and reports that. Returns the number of objects."""
    show("reading the source's schema")
    try:
        objects = dump_schema(source)
    except MoveError as error:
        if not report.obstacles:
            raise
        # Missing rights are the usual cause, and the report has them already.
        report.facts.append(f"The schema and the queries were not tried, because {error}.")
        return 0
    scratch = _private_scratch(cluster)
    outcome = SchemaBuilder(cluster, scratch, lambda _: admin, show).build(objects)
    missing = [obj for obj, _ in outcome.refused] + outcome.dependent
    queries = QueryTrial(cluster, conn, scratch.name, objects, missing)
    queries.run(show)
    report.obstacles += outcome.obstacles() + queries.obstacles
    report.differences += outcome.notes() + queries.notes
    created = len(objects) - len(missing) - len(outcome.left_out)
    report.facts += [f"The store has accepted {created:,} of the schema's {len(objects):,} objects.", queries.summary]
    if outcome.dependent:
        kinds = Counter(obj.kind.lower() for obj in outcome.dependent)
        counts = ", ".join(f"{kind}: {count:,}" for kind, count in kinds.most_common())
        report.facts.append(
            f"{len(outcome.dependent):,} objects were not tried, as they need a refused one ({counts})."
        )
    return len(objects)


@contextmanager
def _scratch_lock(cluster: Cluster, show: Callable[[str], None]) -> Iterator[None]:
    """Reserves the name of the scratch database, and drops that database before and after the block."""
    lock = cluster.lock("txstore move check", LOCK_TTL_S)
    if not lock.acquire(blocking=False):
        show("waiting for another check")
        if not lock.acquire(timeout=OTHER_CHECK_WAIT_S):
            raise MoveError("another check is still running, so this one has not begun: try again later")
    drop = Statement(f"DROP DATABASE IF EXISTS {SCRATCH_DATABASE}")
    try:
        submit(cluster, [drop])
        yield
    finally:
        try:
            submit(cluster, [drop])
        finally:
            # If another check had taken over, the statements of this one would have failed for lack of their database.
            with suppress(LockLost):
                lock.release()


def _try_locales(cluster: Cluster, conn: Connection, settings: SettingsPlan) -> list[Finding]:
    """Creates the scratch database, with the source's locale if the store has it. Returns what any host lacks."""
    findings = []
    creation = f"CREATE DATABASE {SCRATCH_DATABASE}"
    try:
        submit(cluster, [Statement(f"{creation} {settings.options}")])
        samples = source_settings.sort_samples(conn)
    except StoreError as error:
        if not is_refusal(error):
            raise
        findings.append(Finding(f"The store cannot have the source's collation: {error}.", _LOCALE_REMEDY))
        submit(cluster, [Statement(f"{creation} TEMPLATE template0")])
        samples = []
    locales = {value: name for _, name, value in settings.assignments() if name in LOCALE_SETTINGS}
    for host, addresses in store.addresses_by_host().items():
        with store.operator_client(local_node=",".join(addresses)) as client:
            findings += _try_host(client, host, samples, locales)
    return findings


def _try_host(client: Cluster, host: str, samples: list[SortSample], locales: dict[str, str]) -> Iterator[Finding]:
    """Yields what the client's nodes lack. `locales` has the name of a setting for each locale."""
    for sample in samples:
        ours = _answer(client, sample.query)
        subject = f"Under the collation {sample.collation}, the host {host}"
        if isinstance(ours, StoreError):
            yield Finding(f"{subject} cannot sort texts: {ours}.", _LOCALE_REMEDY)
        elif ours != sample.result:
            problem = f"{subject} would order texts or change their case as in {ours}, and not as in {sample.result}."
            yield Finding(problem, _LIBRARY_REMEDY)
    for locale, name in locales.items():
        if isinstance(_answer(client, f"SELECT current_setting('{name}')", ((name, locale),)), StoreError):
            yield Finding(f"The host {host} lacks the locale {locale}, which {name} names.", _LOCALE_REMEDY)


def _answer(client: Cluster, query: str, settings: tuple[tuple[str, str], ...] = ()) -> str | StoreError:
    """Returns the only value of a query in the scratch database, or the store's refusal."""
    context = StatementContext(database=SCRATCH_DATABASE, settings=settings)
    try:
        (result,) = submit(client, [Statement(query, context=context)])
    except StoreError as error:
        if not is_refusal(error):
            raise
        return error
    return str(result.rows[0][0])


def _private_scratch(cluster: Cluster) -> DatabaseInfo:
    """Keeps ordinary users out, because the source's SECURITY DEFINER functions will belong to `postgres` there."""
    submit(cluster, [Statement(f"REVOKE ALL ON DATABASE {SCRATCH_DATABASE} FROM PUBLIC")])
    scratch = find_database(cluster, SCRATCH_DATABASE)
    if scratch is None:
        raise MoveError(f"somebody has dropped the database {SCRATCH_DATABASE}: check again")
    return scratch


def _estimate_copy(conn: Connection, object_count: int) -> Estimate:
    sizes = catalog.table_sizes(conn)
    with source_errors():
        index_counts: dict[int, int] = dict(conn.execute(_INDEX_COUNTS).fetchall())
    entries = sum(size.rows * (1 + index_counts.get(oid, 0)) for oid, size in sizes.items())
    table_bytes = sum(size.table_bytes for size in sizes.values())
    return Estimate(
        tables=len(sizes),
        rows=sum(size.rows for size in sizes.values()),
        source_bytes=table_bytes + sum(size.index_bytes for size in sizes.values()),
        copy_s=object_count / SCHEMA_OBJECTS_PER_S + entries / COPIED_ENTRIES_PER_S + table_bytes / COPIED_BYTES_PER_S,
    )


def _estimate_disks(cluster: Cluster, report: CheckReport) -> None:
    """Completes the estimate, and adds an obstacle if a host lacks the space. The nodes of a host share its disk."""
    shards = [shard for shard in cluster.shards() if shard.slots]
    replica_bytes = round(report.estimate.source_bytes * DISK_BYTES_PER_SOURCE_BYTE / len(shards))
    replica_counts = Counter(node for shard in shards for node in shard.members)
    needed: Counter[str] = Counter()
    free: dict[str, int] = {}
    for node in cluster.status()["nodes"]:
        host = node["address"].rpartition(":")[0]
        needed[host] += LOG_BYTES_PER_NODE + replica_bytes * replica_counts[node["node"]]
        if node["free_bytes"] is not None:  # the node is up
            free[host] = node["free_bytes"]
    report.estimate.disk_bytes = needed.total()
    report.estimate.free_bytes = sum(free.values())
    short = [
        f"{host} needs {format_bytes(needed[host])} and has {format_bytes(free[host])}"
        for host in free
        if needed[host] > free[host]
    ]
    if short:
        problem = f"The copy will probably not fit on the nodes' disks: {listed(short)}."
        report.obstacles.append(Finding(problem, "Enlarge the disks, or add hosts (docs/how-to/cluster.md)."))


def _wrapped(text: str, first_indent: str, indent: str) -> list[str]:
    return textwrap.wrap(
        text,
        LINE_WIDTH,
        initial_indent=first_indent,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
