"""Finds what keeps a source from being moved, and in what the store will differ from it. It only reads.

The objects of the schema are not judged here, because the store itself tries them (check.py). The exceptions are the
kinds of tables that a move cannot follow.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import psycopg
from psycopg.sql import SQL, Composable, Identifier

from monitoring.server.moving.changes import Table
from monitoring.server.moving.findings import Finding, listed
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.catalog import USER_RELATIONS, USER_SCHEMAS
from monitoring.server.moving.source.names import NAME_PATTERN
from monitoring.server.moving.source.owners import run_as_owner
from monitoring.server.moving.source.settings import DEFINITIONS
from txstore.protocol.limits import MAX_ROW_BYTES

OLDEST_VERSION = 13
NEWEST_VERSION = 18  # pg_dump reads no server that is newer than itself
NEEDED_SLOTS = 2  # one follows the changes, and a temporary one gives a snapshot to a resumed copy or to `verify`
# Closing a database changes all its sequences in one schema change, whose size is limited (nodes/sql/ddl/databases.py).
MAX_SEQUENCES = 1_400
SCAN_TIMEOUT_MS = 120_000  # for one table
SMALL_VALUE_BYTES = 2_000  # PostgreSQL compresses at most 255-fold, so the text of such a value is far from the limit

# The queries below can use these lists. They leave out the members of extensions.
_WITH_OBJECTS = f"""
WITH schemas AS ({USER_SCHEMAS}),
relations AS (SELECT *, sql_name AS name FROM ({USER_RELATIONS}) relation),
routines AS (
    SELECT pg_proc.*, format('%I.%I', nspname, proname) AS name FROM pg_proc JOIN schemas ON schemas.oid = pronamespace
    WHERE pg_proc.oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_proc'::regclass AND deptype = 'e'))"""


class _Rule(NamedTuple):
    """A query for texts. If it has any, the `problem` gets them for `{names}`. `{role}` is the source's role."""

    query: str
    problem: str
    remedy: str


def _lacking_slots(setting: str, view: str) -> str:
    free = f"current_setting('{setting}')::int - count(*)"
    return f"SELECT {free} FROM {view} HAVING {free} < {NEEDED_SLOTS}"


_RESTART = "and restart PostgreSQL."
_TO_UTF8 = "Dump the database, restore it into one with the encoding UTF8, and move that."
_OBSTACLES = [
    _Rule(
        f"SELECT count(*) FROM relations WHERE relkind = 'S' HAVING count(*) > {MAX_SEQUENCES}",
        f"The source has {{names}} sequences. With over {MAX_SEQUENCES:,}, the store cannot stop its writes for the way"
        " back.",
        "Drop the unused ones, or stop the writes and use pg_dump and pg_restore.",
    ),
    _Rule(
        "SELECT 1 WHERE pg_is_in_recovery()",
        "The source is a standby, in which the move can neither publish tables nor stop the writes.",
        "Give the address of the primary.",
    ),
    _Rule(
        "SELECT current_setting('wal_level') WHERE current_setting('wal_level') <> 'logical'",
        "The source's wal_level is {names}, so its changes cannot be followed.",
        f"Run ALTER SYSTEM SET wal_level = logical, or switch on your provider's logical replication, {_RESTART}",
    ),
    _Rule(
        r"SELECT 1 FROM pg_settings WHERE name = 'output_plugin_libraries' AND setting !~ '\mpgoutput\M'",
        "The source's output_plugin_libraries lacks pgoutput, so its changes cannot be followed.",
        "Add pgoutput to that setting.",
    ),
    _Rule(
        "SELECT 1 WHERE current_setting('server_encoding') = 'SQL_ASCII'",
        "The source's encoding is SQL_ASCII, so it counts, cuts and matches bytes where the store has characters.",
        _TO_UTF8,
    ),
    _Rule(
        rf"""SELECT name FROM ({DEFINITIONS}) AS objects WHERE current_setting('server_encoding') !~ 'UTF8|SQL_ASCII'
        AND definition ~* '\m(md5|(octet|bit)_length|digest|hmac|crypt|pgp_\w+|uuid_generate_v[35])\s*\(|\)::bytea'""",
        "The store keeps texts in UTF8, unlike the source, and these objects seem to depend on their bytes: {names}.",
        f"Let them hash or measure the result of convert_to, with sha256 or length. Otherwise: {_TO_UTF8}",
    ),
    _Rule(
        f"""SELECT name FROM ({DEFINITIONS}) AS objects, pg_database WHERE datname = current_database()
        AND current_setting('server_encoding') !~ 'UTF8|SQL_ASCII' AND datctype IN ('C', 'POSIX')
        AND definition ~* 'to_tsvector|tsvector_update_trigger'""",
        "Under the source's encoding and the locale C, only ASCII has letters. So the store would split the texts of"
        " these objects into other words: {names}.",
        _TO_UTF8,
    ),
    _Rule(
        _lacking_slots("max_replication_slots", "pg_replication_slots"),
        f"The move needs {NEEDED_SLOTS} free replication slots, and the source has {{names}}.",
        f"Drop unused slots, or raise max_replication_slots {_RESTART}",
    ),
    _Rule(
        _lacking_slots("max_wal_senders", "pg_stat_replication"),
        f"The move needs {NEEDED_SLOTS} free WAL senders, and the source has {{names}}.",
        f"Raise max_wal_senders, {_RESTART}",
    ),
    _Rule(
        """SELECT 1 FROM pg_roles WHERE rolname = current_user AND NOT rolsuper AND NOT rolreplication
        AND NOT EXISTS (SELECT FROM pg_roles WHERE rolname = 'rds_replication' AND pg_has_role(oid, 'USAGE'))""",
        "The role {role} may not use replication.",
        "As a superuser, run ALTER ROLE {role} REPLICATION. On Amazon RDS, run GRANT rds_replication TO {role}.",
    ),
    _Rule(
        "SELECT quote_ident(current_database()) WHERE NOT has_database_privilege(current_database(), 'CREATE')",
        "The role {role} may not create the move's schema and publication.",
        "Run GRANT CREATE ON DATABASE {names} TO {role}.",
    ),
    _Rule(
        """SELECT DISTINCT relowner::regrole FROM relations
        WHERE relkind IN ('r', 'p', 'm', 'S') AND NOT pg_has_role(relowner, 'USAGE')""",
        "The role {role} needs the rights of the owners of all tables and sequences, and lacks those of: {names}.",
        "Run GRANT {names} TO {role}, or connect as a superuser.",
    ),
    _Rule(
        """SELECT DISTINCT relowner::regrole FROM relations
        WHERE relkind IN ('r', 'm', 'S') AND pg_has_role(relowner, 'USAGE') AND NOT pg_has_role(relowner,
            CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END)""",
        "The move reads and writes each table as its owner, and the role {role} may not become: {names}.",
        "Run GRANT {names} TO {role} WITH SET TRUE.",
    ),
    _Rule(
        """SELECT role::regrole FROM (SELECT relowner FROM relations WHERE relkind IN ('r', 'm', 'S')
            UNION SELECT oid FROM pg_roles WHERE rolname = current_user) AS needing (role)
        WHERE NOT has_database_privilege(role, current_database(), 'TEMPORARY')""",
        "The move needs a temporary table for itself and for each owner, and these roles may not have one: {names}.",
        "Run GRANT TEMPORARY ON DATABASE … TO {names}.",
    ),
    _Rule(
        """SELECT DISTINCT format('%s TO %s', relnamespace::regnamespace, relowner::regrole) FROM relations
        WHERE relkind IN ('r', 'p', 'm', 'S') AND NOT has_schema_privilege(relowner, relnamespace, 'USAGE')""",
        "The move reads and writes each table as its owner, and some owners may not use their table's schema.",
        "Run GRANT USAGE ON SCHEMA for each of: {names}.",
    ),
    _Rule(
        """SELECT DISTINCT name
        FROM relations, unnest('{SELECT,INSERT,UPDATE,DELETE,TRUNCATE,TRIGGER}'::text[]) AS needed
        WHERE CASE WHEN relkind = 'r' THEN NOT has_table_privilege(relowner, oid, needed)
            WHEN relkind = 'S' AND needed IN ('SELECT', 'UPDATE')
                THEN NOT has_sequence_privilege(relowner, oid, needed) END""",
        "The owners have given up privileges that the copy or the way back needs, on: {names}.",
        "Run GRANT ALL ON each of them TO its owner.",
    ),
    _Rule(
        "SELECT name FROM relations WHERE relkind = 'r' AND relpersistence = 'u'",
        "The changes of unlogged tables cannot be followed: {names}.",
        "Run ALTER TABLE … SET LOGGED, or drop them.",
    ),
    _Rule(
        "SELECT name FROM relations WHERE relkind = 'f'",
        "The store has no foreign tables: {names}.",
        "Copy their rows into ordinary tables, or drop them.",
    ),
    _Rule(
        "SELECT name FROM relations WHERE relkind = 'p' AND NOT relispartition",
        "The store has no partitioned tables: {names}.",
        "Replace each with an ordinary table. The store spreads that over its shards by itself.",
    ),
    _Rule(
        "SELECT name FROM relations WHERE oid IN (SELECT inhrelid FROM pg_inherits) AND NOT relispartition",
        "The store has no inheritance, which these tables use: {names}.",
        "Run ALTER TABLE … NO INHERIT, and use a view with UNION ALL where the parent must show their rows.",
    ),
    _Rule(
        "SELECT name FROM relations WHERE relrowsecurity OR oid IN (SELECT polrelid FROM pg_policy)",
        "The store has no row security, which these tables use: {names}.",
        "Filter in views or in the application, and then run DROP POLICY and ALTER TABLE … DISABLE ROW LEVEL SECURITY.",
    ),
    _Rule(
        """SELECT name FROM relations WHERE relkind IN ('r', 'S') AND name ~ '^"?txstore_|^public[.]"?txstore_'""",
        "Names that begin with txstore_ belong to the store, so the way back would miss these: {names}.",
        "Rename them or their schemas.",
    ),
    _Rule(
        "SELECT count(*) FROM pg_largeobject_metadata HAVING count(*) > 0",
        "The store has no large objects, and the source has {names}.",
        "Copy them into a column of the type bytea with lo_get, and delete them with lo_unlink.",
    ),
    _Rule(
        f"""SELECT nspname FROM pg_namespace WHERE nspname ~ '{NAME_PATTERN}'
        UNION SELECT pubname FROM pg_publication WHERE pubname ~ '{NAME_PATTERN}'
        UNION SELECT slot_name FROM pg_replication_slots
            WHERE slot_name ~ '{NAME_PATTERN}' AND database = current_database()""",
        "The source has the schema, the publication or the slot of another move: {names}.",
        "If `txstore move status` shows that move, resume or abandon it. Otherwise use pg_drop_replication_slot, DROP"
        " PUBLICATION and DROP SCHEMA … CASCADE. After a finished move, that lets the source take writes again.",
    ),
]

# The move cannot see the application's queries, so only the operator can tell whether this changes their results.
_OTHER_ENCODING = _Rule(
    "SELECT current_setting('server_encoding') WHERE current_setting('server_encoding') !~ 'UTF8|SQL_ASCII'",
    "The source's encoding is {names} and the store's is UTF8, so md5, digest, octet_length or a cast to bytea in a"
    " query would give other results for texts beyond ASCII.",
    "Let such queries hash or measure the result of convert_to, with sha256 or length, and pass --convert-encoding.",
)

_DIFFERENCES = [
    _Rule(
        """SELECT coalesce(to_jsonb(db) ->> 'datlocale', to_jsonb(db) ->> 'daticulocale', datcollate) AS locale
        FROM pg_database AS db WHERE datname = current_database() AND (to_jsonb(db) ->> 'datlocprovider' = 'i'
            OR (to_jsonb(db) ->> 'datlocprovider' IS DISTINCT FROM 'b' AND datcollate !~* '^(C|POSIX|C.UTF-?8)$'))""",
        "The store keeps the source's collation {names}, but under it, indexes do not serve ranges of texts, or their"
        " ORDER BY.",
        'Where a large table needs that, and the order of bytes will do, give the column COLLATE "C" before the move.',
    ),
    _Rule(
        """SELECT DISTINCT collname FROM pg_attribute JOIN relations ON relations.oid = attrelid
        JOIN pg_collation ON pg_collation.oid = attcollation
        WHERE relkind = 'r' AND NOT attisdropped AND collname !~* '^(default|C|POSIX|C.UTF-?8|ucs_basic|pg_c_utf8)$'""",
        "Columns keep these collations, but the store's libraries may order some texts differently, and its indexes do"
        " not serve their ranges or ORDER BY: {names}.",
        "Try the queries that sort large tables by such a column before the cutover.",
    ),
    _Rule(
        "SELECT current_setting('server_encoding') WHERE current_setting('server_encoding') <> 'UTF8'",
        "The source's encoding is {names}. The store keeps texts in UTF8, so it takes characters that would stop the"
        " way back.",
        "Until you finish the move, write only characters that both have.",
    ),
    _Rule(
        "SELECT extname || ' ' || extversion FROM pg_extension WHERE extname <> 'plpgsql'",
        "The store has its extensions only in the versions of PostgreSQL 18. The source has: {names}.",
        "Read their release notes if yours are much older.",
    ),
    _Rule(
        r"""SELECT name FROM routines WHERE prosrc ~* ('\m(commit|rollback)\s*(;|and\M)|\mset\s+(local|constraints)\M'
            || '|\m(txid_\w+|pg_current_xact_id|lo_\w+|dblink\w*|setseed)\s*\(|\m(ctid|xmin)\M|\mcurrent\s+of\M'
            || '|\mcreate\s+temp(orary)?\M')""",
        "The store judges the body of a routine only when it runs, and these seem to use something that it refuses,"
        " such as COMMIT, SET LOCAL, CREATE TEMP, system columns or transaction ids: {names}.",
        "Compare them with docs/reference/unsupported.md.",
    ),
    _Rule(
        # pg_depend lacks the built-in functions, so this reads the CHECK's own tree.
        r"""SELECT format('%I of %s', conname, coalesce(nullif(conrelid, 0)::regclass::text, contypid::regtype::text))
        FROM pg_constraint JOIN schemas ON schemas.oid = connamespace
        WHERE contype = 'c' AND (conbin::text ~ 'SQLVALUEFUNCTION|COERCEVIAIO' OR EXISTS (
            SELECT FROM regexp_matches(conbin::text, ':(?:op)?funcid (\d+)', 'g') AS call (ids)
            JOIN pg_proc ON pg_proc.oid = ids[1]::oid WHERE provolatile <> 'i'))""",
        "These CHECKs may depend on the time, on the session or on other rows. The way back writes rows later than the"
        " application and in another order, and stops if the source then refuses one: {names}.",
        "If a row that has passed a CHECK can fail it later, replace that CHECK with a trigger before the move.",
    ),
    _Rule(
        f"""SELECT 'publication ' || pubname FROM pg_publication WHERE pubname !~ '{NAME_PATTERN}'
        UNION SELECT 'subscription ' || subname FROM pg_subscription JOIN pg_database ON pg_database.oid = subdbid
            WHERE datname = current_database()""",
        "Logical replication is not moved: {names}.",
        "Give subscribers the store's change feeds instead. The cutover fails until you disable the subscriptions.",
    ),
    _Rule(
        "SELECT gid FROM pg_prepared_xacts",
        "The move cannot begin while these transactions are prepared, and the store has no such ones: {names}.",
        "End them with COMMIT PREPARED or ROLLBACK PREPARED.",
    ),
    _Rule(
        "SELECT 1 WHERE current_setting('max_slot_wal_keep_size') = '-1'",
        "While the mover is stopped, its slot makes the source keep all its WAL, without a limit.",
        "Set max_slot_wal_keep_size to less than the free space of the source's disk.",
    ),
]

_USERS_OF_MONEY = rf"""{_WITH_OBJECTS}
SELECT format('column %I of %s', attname, name) FROM pg_attribute JOIN relations ON relations.oid = attrelid
    WHERE atttypid IN ('money'::regtype, 'money[]'::regtype) AND relkind <> 'i'
UNION SELECT 'type ' || oid::regtype FROM pg_type WHERE typbasetype IN ('money'::regtype, 'money[]'::regtype)
UNION SELECT name FROM ({DEFINITIONS}) AS objects WHERE definition ~* '(::|\mreturns )\s*money\M'
UNION SELECT 'function ' || oid::regprocedure FROM routines WHERE 'money'::regtype = ANY(proargtypes)
ORDER BY 1"""
_COLUMN_TYPES = """
SELECT attname, attlen < 0, coalesce(nullif(typbasetype, 0), atttypid)::regtype::text
FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid WHERE attrelid = %s AND attnum > 0 AND NOT attisdropped"""
_TIME_TYPES = ("date", "timestamp without time zone", "timestamp with time zone")
_OBJECT_TYPES = (
    "regclass", "regcollation", "regconfig", "regdictionary", "regnamespace", "regproc", "regprocedure", "regrole",
    "regtype",
)  # fmt: skip
_FIRST_USER_OID = 16_384
_SIZED_TYPES = ("text", "character varying", "bytea")  # PostgreSQL knows their lengths without reading the values


def is_supported_version(conn: Connection) -> bool:
    return OLDEST_VERSION <= conn.info.server_version // 10_000 <= NEWEST_VERSION


def catalog_obstacles(conn: Connection) -> list[Finding]:
    """Returns the obstacles that the source's catalogs and settings show."""
    if not is_supported_version(conn):
        version = conn.info.server_version // 10_000
        problem = f"The source is PostgreSQL {version}, and a move needs {OLDEST_VERSION} to {NEWEST_VERSION}."
        return [Finding(problem, "Upgrade an older one first, or stop the writes and use pg_dump and pg_restore.")]
    with source_errors():
        return _apply(conn, _OBSTACLES) + _way_back_obstacles(conn)


@source_errors()
def encoding_obstacles(conn: Connection) -> list[Finding]:
    return _apply(conn, [_OTHER_ENCODING])


def differences(conn: Connection) -> list[Finding]:
    """Returns what will work differently in the store, or needs attention during the move."""
    with source_errors():
        return _apply(conn, _DIFFERENCES)


@source_errors()
def users_of_money(conn: Connection) -> list[str]:
    """Returns the objects that have the type money, or compute with it."""
    return [name for (name,) in conn.execute(_USERS_OF_MONEY.encode())]


def _apply(conn: Connection, rules: list[_Rule]) -> list[Finding]:
    ((role,),) = conn.execute("SELECT quote_ident(current_user)")
    findings = []
    for rule in rules:
        if names := sorted(str(name) for (name,) in conn.execute(f"{_WITH_OBJECTS} {rule.query}".encode())):
            values = {"names": listed(names), "role": role}
            findings.append(Finding(rule.problem.format(**values), rule.remedy.format(**values)))
    return findings


def _way_back_obstacles(conn: Connection) -> list[Finding]:
    """Tries the setting itself, because providers allow it in ways that the catalogs do not show."""
    try:
        conn.execute("SELECT set_config('session_replication_role', 'replica', true)")
    except psycopg.errors.InsufficientPrivilege:
        problem = "The role {role} may not set session_replication_role, so the way back would fire the triggers again."
        remedy = (
            "As a superuser, run GRANT SET ON PARAMETER session_replication_role TO {role}. Before PostgreSQL 15,"
            " connect as a superuser, or as your provider's administrator."
        )
        return _apply(conn, [_Rule("SELECT 1", problem, remedy)])
    return []


def value_findings(
    conn: Connection, tables: list[Table], show: Callable[[str], None]
) -> tuple[list[Finding], list[Finding]]:
    """Reads each table once. Returns obstacles for rows that the store cannot hold, and a note on unread tables."""
    too_large = []
    out_of_range = []
    naming_objects = []
    unread = []
    for number, table in enumerate(tables):
        show(f"reading the source's rows: {number:,} of {len(tables):,} tables")
        with source_errors():
            counts = _count_unfit_rows(conn, table)
        if counts is None:
            unread.append(str(table))
            continue
        large_rows, far_rows, naming_rows = counts
        if large_rows:
            too_large.append(f"{large_rows:,} in {table}")
        if far_rows:
            out_of_range.append(f"{far_rows:,} in {table}")
        if naming_rows:
            naming_objects.append(f"{naming_rows:,} in {table}")
    obstacles = []
    if too_large:
        problem = f"A row of the store has at most {MAX_ROW_BYTES >> 20} MiB, and some are larger: {listed(too_large)}."
        obstacles.append(Finding(problem, "Find them with octet_length, and split them or keep their values in files."))
    if out_of_range:
        problem = f"The store's dates lie in the years 1 to 9999, and some rows' dates do not: {listed(out_of_range)}."
        obstacles.append(Finding(problem, "Correct them, or use 'infinity' and '-infinity'."))
    if naming_objects:
        problem = f"The store keeps no regclass or the like that names one of your objects: {listed(naming_objects)}."
        obstacles.append(Finding(problem, "Change the type of those columns to text."))
    problem = f"The check has not read the rows of these tables, for lack of rights or time: {listed(unread)}."
    remedy = "The mover names each row that the store cannot hold, and allows no cutover until you correct it."
    return obstacles, [Finding(problem, remedy)] if unread else []


def _count_unfit_rows(conn: Connection, table: Table) -> tuple[int, int, int] | None:
    """Returns how many rows are too large, have a date out of range, and name an object, or None without an answer."""
    sizes: list[Composable] = [SQL("0::bigint")]
    far_times: list[Composable] = [SQL("false")]
    object_names: list[Composable] = [SQL("false")]
    for name, is_variable, type_name in conn.execute(_COLUMN_TYPES, [table.oid]).fetchall():
        column = Identifier(name)
        if type_name in _TIME_TYPES:
            far_times.append(SQL("(isfinite({0}) AND ({0} < '0001-12-31 BC' OR {0} >= '10000-01-02'))").format(column))
        elif type_name in _OBJECT_TYPES:
            object_names.append(SQL("{}::oid >= {}").format(column, _FIRST_USER_OID))
        elif type_name in _SIZED_TYPES:
            sizes.append(SQL("coalesce(octet_length({}), 0)").format(column))
        elif is_variable:
            size = SQL("CASE WHEN pg_column_size({0}) > {1} THEN octet_length(concat({0})) ELSE 0 END")
            sizes.append(size.format(column, SMALL_VALUE_BYTES))
    if len(sizes) == len(far_times) == len(object_names) == 1:
        return 0, 0, 0
    conditions = [
        SQL("{} > {}").format(SQL(" + ").join(sizes), MAX_ROW_BYTES),
        SQL(" OR ").join(far_times),
        SQL(" OR ").join(object_names),
    ]
    counts = SQL(", ").join(SQL("count(*) FILTER (WHERE {})").format(condition) for condition in conditions)
    query = SQL("SELECT /* txstore move */ {} FROM ONLY {}").format(counts, Identifier(table.schema, table.name))
    try:
        with conn.transaction(force_rollback=True):
            conn.execute(SQL("SET TRANSACTION READ WRITE; SET LOCAL statement_timeout = {}").format(SCAN_TIMEOUT_MS))
            ((large_rows, far_rows, naming_rows),) = run_as_owner(conn, table.oid, query=query.as_string(conn))
    # A standby has no transactions that may write.
    except psycopg.errors.InsufficientPrivilege, psycopg.errors.QueryCanceled, psycopg.errors.FeatureNotSupported:
        return None
    return large_rows, far_rows, naming_rows
