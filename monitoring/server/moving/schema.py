"""Creates the store's database with the source's whole schema, on empty tables. The check tries it in the same way.

*Invariant*: an earlier attempt cannot change the database of a later one. Each attempt creates a new database, and its
statements name that database's namespace. DROP DATABASE cannot have a guard, so a guarded RENAME comes before it.
"""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from psycopg.sql import Identifier

from monitoring.server.moving.access import TIMEOUT_S, Access, closed_creation, find_database, mover_statement, submit
from monitoring.server.moving.errors import MoveError
from monitoring.server.moving.findings import Finding, listed
from monitoring.server.moving.roles import RolePlan, read_roles
from monitoring.server.moving.settings import RoleNames, SettingsPlan, of_source
from monitoring.server.moving.source.address import Connection, Source, source_errors
from monitoring.server.moving.source.dump import DumpedObject, dump_schema
from monitoring.server.moving.source.names import NAME_PREFIX
from txstore.client import Cluster
from txstore.errors import NotSupported, StoreError, TxnOutcome
from txstore.protocol import lexer
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import DEFAULT_DATABASE, DatabaseInfo, Statement

BATCH_STATEMENTS = 100

# A batch of these is one change. Others, such as functions, mean something only after the one before has been checked.
_PLANNED_TOGETHER = {
    "TABLE", "SEQUENCE", "SEQUENCE OWNED BY", "DEFAULT", "CONSTRAINT", "CHECK CONSTRAINT", "INDEX", "FK CONSTRAINT",
    "TRIGGER", "ACL", "COMMENT",
}  # fmt: skip
_TABLE_PARTS = {"SEQUENCE", "SEQUENCE OWNED BY", "DEFAULT", "CONSTRAINT", "INDEX"}
# These extensions only serve the administration of a PostgreSQL server.
TOOL_EXTENSIONS = {
    "adminpack", "amcheck", "hypopg", "pageinspect", "pg_buffercache", "pg_freespacemap", "pg_prewarm", "pg_repack",
    "pg_stat_kcache", "pg_stat_statements", "pg_visibility", "pg_walinspect", "pgaudit", "pgrowlocks", "pgstattuple",
    "plpgsql",
}  # fmt: skip
_REPLICA_IDENTITY = re.compile(r'alter table only (?:"[^"]*"|[^\s"])+ \. (?:"[^"]*"|[^\s"])+ replica identity ')
_REMEDIES = {  # by pg_dump's kinds
    "EXTENSION": "Do without it, and run DROP EXTENSION at the source. docs/reference/sql.md lists the extensions.",
    "RULE": "Replace the rule with a trigger.",
    "EVENT TRIGGER": "Run DROP EVENT TRIGGER at the source.",
    "SEQUENCE": "Change it with ALTER SEQUENCE at the source, for example to NO CYCLE.",
    "COLLATION": "Use a collation of ICU instead, or install its locale on all hosts of the store.",
}
_GENERAL_REMEDY = "Change or drop that at the source. docs/reference/unsupported.md says what works instead."
_DATABASE = """
SELECT pg_get_userbyid(datdba), shobj_description(oid, 'pg_database'), datacl IS NOT NULL
FROM pg_database WHERE datname = current_database()"""
_DATABASE_GRANTS = """
SELECT CASE WHEN grantee = 0 THEN '' ELSE pg_get_userbyid(grantee) END, is_grantable, string_agg(privilege_type, ', ')
FROM pg_database, aclexplode(datacl) WHERE datname = current_database() GROUP BY 1, 2 ORDER BY 1, 2"""


class SourceDatabase(NamedTuple):
    """The properties of the source's database itself, which are not in the dump.

    `grants` has the grantee, which is "" for PUBLIC, the grant option and the privileges. It is None for the defaults.
    """

    owner: str
    comment: str | None
    grants: list[tuple[str, bool, str]] | None

    def statements(self, database: str, name_of: RoleNames) -> list[str]:
        """Returns the statements that give these properties to a database of the store."""
        target = f"DATABASE {Identifier(database).as_string()}"
        statements = (
            [f"ALTER {target} OWNER TO {Identifier(owner).as_string()}"] if (owner := name_of(self.owner)) else []
        )
        if self.comment:
            statements.append(f"COMMENT ON {target} IS {quote_literal(self.comment)}")
        if self.grants is not None:
            statements.append(f"REVOKE ALL ON {target} FROM PUBLIC")
        for source_name, is_grantable, privileges in self.grants or []:
            # To the store, the quoted name "public" means PUBLIC too.
            if grantee := name_of(source_name) if source_name else "public":
                option = " WITH GRANT OPTION" if is_grantable else ""
                statements.append(f"GRANT {privileges} ON {target} TO {Identifier(grantee).as_string()}{option}")
        return statements


def read_database(conn: Connection) -> SourceDatabase:
    with source_errors():
        ((owner, comment, has_grants),) = conn.execute(_DATABASE)
        grants = conn.execute(_DATABASE_GRANTS).fetchall() if has_grants else None
    return SourceDatabase(owner, comment, grants)


def read_plans(conn: Connection, database: str, mapped: dict[str, str] | None = None) -> tuple[RolePlan, SettingsPlan]:
    """Returns which roles and settings a move into `database` gives the store."""
    source_roles = read_roles(conn)
    role_plan = RolePlan(source_roles, database, mapped)
    users = [role.name for role in source_roles if role.may_log_in]
    return role_plan, SettingsPlan(of_source(conn), role_plan.name_of, users)


def copy_schema(
    cluster: Cluster,
    source: Source,
    snapshot_name: str,
    name: str,
    database: str,
    guard: Statement,
    show: Callable[[str], None],
) -> list[str]:
    """Creates the CLOSED database of the move `name` anew, with the schema of the snapshot. Returns notes for the user.

    Raises MoveError if the database belongs to somebody else, or if the store refuses an object.
    """
    existing = find_database(cluster, database)
    if existing is not None and (existing.move != name or existing.access != Access.CLOSED):
        raise MoveError(
            f"the store has a database {database} that this move has not created, and it stays as it is: abandon the"
            " move, and start another one with --database NAME"
        )
    show("reading the source's schema")
    objects = dump_schema(source, snapshot_name)
    with source.connect() as conn:
        properties = read_database(conn)
        role_plan, settings = read_plans(conn, database)
    if obstacles := settings.obstacles():  # the source has changed since the check
        raise MoveError(" ".join(map(str, obstacles)))
    drop_database(cluster, database, guard)
    submit(cluster, [closed_creation(database, name, settings.options)])
    created = find_database(cluster, database)
    # If the guard still holds, no later attempt has replaced the database before it was looked up.
    submit(cluster, [guard])
    if created is None:
        raise MoveError(f"the database {database} was dropped just after it was created: start the move again")
    role_plan.create()
    outcome = SchemaBuilder(cluster, created, role_plan.name_of, show).build(objects)
    if outcome.refused:
        advice = "Run `txstore move abandon`, and then `txstore move check`, which lists all obstacles"
        raise MoveError(" ".join(["the schema cannot be copied.", *map(str, outcome.obstacles()), advice]))
    for sql in properties.statements(database, role_plan.name_of) + settings.statements(database):
        submit(cluster, [mover_statement(database, sql, namespace=created.namespace)])
    return [str(note) for note in [*role_plan.notes(), *settings.notes(), *outcome.notes()]]


def drop_database(cluster: Cluster, database: str, guard: Statement | None = None) -> None:
    """Drops the database if a move has created it and it is CLOSED. Any other one stays, because it may be in use."""
    doomed = Identifier(f"txstore_dropped_{hashlib.sha256(database.encode()).hexdigest()[:16]}").as_string()
    drop = mover_statement(DEFAULT_DATABASE, f"DROP DATABASE IF EXISTS {doomed}")
    submit(cluster, [drop])  # an earlier call may have been killed after its RENAME
    existing = find_database(cluster, database)
    if existing is None or existing.access != Access.CLOSED:
        return
    with cluster.transaction(TIMEOUT_S) as txn:
        if guard is not None:
            txn.submit([guard])
        txn.submit(
            [mover_statement(DEFAULT_DATABASE, f"ALTER DATABASE {Identifier(database).as_string()} RENAME TO {doomed}")]
        )
    submit(cluster, [drop])


def is_refusal(error: StoreError) -> bool:
    """Returns whether the error is about the statements, and not about the state of the cluster."""
    is_final = not error.info.retryable and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN
    # These sqlstates mean that the database is gone, or that the request was cancelled.
    return is_final and error.info.code != "forbidden" and error.info.sqlstate not in ("3D000", "57014")


@dataclass
class Outcome:
    """Lists the objects that were not created.

    The `refused` ones are obstacles, and the `dependent` ones need one of these. The application does not need those
    that were `left_out`.
    """

    refused: list[tuple[DumpedObject, StoreError]] = field(default_factory=list)
    dependent: list[DumpedObject] = field(default_factory=list)
    left_out: list[DumpedObject] = field(default_factory=list)

    def obstacles(self) -> list[Finding]:
        """Returns one obstacle for all objects that the store refuses for the same reason."""
        by_reason: dict[tuple[str, str], list[DumpedObject]] = defaultdict(list)
        for obj, error in self.refused:
            if not _is_catalog_obstacle(obj):
                by_reason[str(error), _REMEDIES.get(obj.kind, _GENERAL_REMEDY)].append(obj)
        return [
            Finding(f"The store refuses the {listed(objects)}: {message}.", remedy)
            for (message, remedy), objects in by_reason.items()
        ]

    def notes(self) -> list[Finding]:
        problem = f"The store has no use for these objects, so they are left out: {listed(self.left_out)}."
        return [Finding(problem, "Only tools for PostgreSQL's administration may miss them.")] if self.left_out else []


class SchemaBuilder:
    """Creates the objects of one dump in a database of the store, and goes on after those that it refuses.

    It sends them in batches, and splits a refused batch until it has found the objects at fault.
    """

    def __init__(
        self, cluster: Cluster, database: DatabaseInfo, name_of: RoleNames, show: Callable[[str], None]
    ) -> None:
        self._cluster = cluster
        self._database = database
        self._name_of = name_of
        self._show = show
        self._outcome = Outcome()
        self._statements: dict[int, list[Statement]] = {}
        self._failed_ids: set[int] = set()  # of the refused objects and their dependents
        self._left_out_ids: set[int] = set()

    def build(self, objects: list[DumpedObject]) -> Outcome:
        """Raises a StoreError only if the cluster does not serve."""
        kinds = {obj.id: obj.kind for obj in objects}
        wanted = []
        for obj in _with_parts_after_tables(objects):
            if _is_foreign_acl(obj, kinds):
                self._outcome.left_out.append(obj)
            elif (error := self._owner_refusal(obj)) is not None:
                self._on_refused(obj, error)
            elif statements := self._translated(obj):
                self._statements[obj.id] = statements
                wanted.append(obj)
        done = 0
        for batch in self._batches(wanted):
            self._show(f"creating the schema: {done:,} of {len(wanted):,} objects")
            self._create(batch)
            done += len(batch)
        return self._outcome

    def _owner_refusal(self, obj: DumpedObject) -> StoreError | None:
        """Returns an error if the object cannot get its owner.

        It would keep the administrator, whose rights a view or a SECURITY DEFINER function lends to its users. The
        predefined roles have rights beyond this database too.
        """
        for sql in obj.statements:
            texts = [token.text for token in lexer.tokenize(sql)]
            if not _is_owner_change(texts):
                continue
            owner = lexer.name(texts[-1])
            if self._name_of(owner) is None or (owner.startswith("pg_") and owner != "pg_database_owner"):
                return NotSupported(f"the owner {owner}, which is a predefined role or is gone: use ALTER … OWNER TO")
        return None

    def _translated(self, obj: DumpedObject) -> list[Statement]:
        """Returns the object's statements for the store, with the store's names of the roles."""
        statements = []
        grantor = ""
        for sql in obj.statements:
            words = lexer.words_of(sql)
            # The write fence of another move is an obstacle of its own.
            if _REPLICA_IDENTITY.match(words) or ("TRIGGER" in obj.kind and f" function {NAME_PREFIX}" in words):
                continue
            if words.startswith("set session authorization "):
                grantor = self._name_of(lexer.name(lexer.tokenize(sql)[-1].text)) or ""
            elif words == "reset session authorization":
                grantor = ""
            elif (renamed := _with_role_names(sql, self._name_of)) is not None:
                context = {"namespace": self._database.namespace, "search_path": (), "checks_bodies": False}
                statements.append(mover_statement(self._database.name, renamed, (), role=grantor, **context))
        return statements

    def _is_planned_together(self, obj: DumpedObject) -> bool:
        # One change has one role.
        return obj.kind in _PLANNED_TOGETHER and not any(part.context.role for part in self._statements[obj.id])

    def _batches(self, objects: list[DumpedObject]) -> list[list[DumpedObject]]:
        batches: list[list[DumpedObject]] = []
        size = 0
        previous = None
        for obj in objects:
            # Foreign keys get batches of their own, because an existing table cannot refer to a new one in one change.
            category = (self._is_planned_together(obj), obj.kind == "FK CONSTRAINT")
            limit = 3 * BATCH_STATEMENTS if obj.kind in _TABLE_PARTS else BATCH_STATEMENTS
            if category != previous or size >= limit:
                batches.append([])
                size = 0
            batches[-1].append(obj)
            size += len(self._statements[obj.id])
            previous = category
        return batches

    def _create(self, batch: list[DumpedObject]) -> None:
        batch = [obj for obj in batch if not self._skips(obj)]
        if not batch:
            return
        statements = [statement for obj in batch for statement in self._statements[obj.id]]
        # An object is refused only if it fails in the ordinary way, one statement after the other.
        statements[0].begins_one_change = len(batch) > 1 and self._is_planned_together(batch[0])
        try:
            submit(self._cluster, statements)
        except StoreError as error:
            if not is_refusal(error):
                raise
            if len(batch) == 1:
                self._on_refused(batch[0], error)
            else:
                self._create(batch[: len(batch) // 2])
                self._create(batch[len(batch) // 2 :])

    def _skips(self, obj: DumpedObject) -> bool:
        """Returns whether the object needs one that is missing, and records that."""
        if not self._failed_ids.isdisjoint(obj.needs):
            self._failed_ids.add(obj.id)
            self._outcome.dependent.append(obj)
            return True
        return obj.kind == "COMMENT" and not self._left_out_ids.isdisjoint(obj.needs)

    def _on_refused(self, obj: DumpedObject, error: StoreError) -> None:
        if obj.kind in ("COMMENT", "STATISTICS") or (obj.kind == "EXTENSION" and obj.name in TOOL_EXTENSIONS):
            self._left_out_ids.add(obj.id)
            self._outcome.left_out.append(obj)
        else:
            self._failed_ids.add(obj.id)
            self._outcome.refused.append((obj, error))


def _with_parts_after_tables(objects: list[DumpedObject]) -> list[DumpedObject]:
    """Moves the keys, indexes and sequences to right after their tables.

    In its table's change, an index needs no pass over the rows, and a primary key no copy of the table.
    """
    positions: dict[int, int] = {}
    kinds = {obj.id: obj.kind for obj in objects}
    for position, obj in enumerate(objects):
        needs = [id for id in obj.needs if id in kinds]
        # The body of a function may need objects that the dump does not list as dependencies.
        calls_function = any(kinds[id] == "FUNCTION" for id in needs)
        if obj.kind in _TABLE_PARTS and needs and not calls_function and all(id in positions for id in needs):
            positions[obj.id] = max(positions[id] for id in needs)
        else:
            positions[obj.id] = position
    return sorted(objects, key=lambda obj: positions[obj.id])


def _is_catalog_obstacle(obj: DumpedObject) -> bool:
    """Returns whether `obstacles.catalog_obstacles` reports the object."""
    if obj.kind == "TABLE":
        return any(clause in obj.statements[0] for clause in ("\nPARTITION BY ", "\nINHERITS ("))
    return obj.kind in ("ROW SECURITY", "POLICY", "FOREIGN TABLE", "TABLE ATTACH", "INDEX ATTACH")


def _is_foreign_acl(obj: DumpedObject, kinds: dict[int, str]) -> bool:
    """Returns whether it has privileges on an object of PostgreSQL or of an extension. The store fixes those itself."""
    if obj.kind != "ACL":
        return False
    if obj.name.startswith("SCHEMA "):
        return obj.name in ("SCHEMA pg_catalog", "SCHEMA information_schema")
    return all(kinds.get(id, "SCHEMA") in ("SCHEMA", "EXTENSION") for id in obj.needs)


def _is_owner_change(texts: list[str]) -> bool:
    return texts[0] == "alter" and texts[-3:-1] == ["owner", "to"]


def _with_role_names(sql: str, name_of: RoleNames) -> str | None:
    """Replaces the names of the roles in a statement of pg_dump. Returns None if one has no name in the store."""
    tokens = lexer.tokenize(sql)
    texts = [token.text for token in tokens]
    if texts[0] in ("grant", "revoke") or texts[:3] == ["alter", "default", "privileges"]:
        # TO, FROM and FOR are reserved words, so no name is mistaken for them.
        positions = [at + 1 for at, text in enumerate(texts) if text in ("to", "from")]
        positions += [at + 2 for at in range(len(texts)) if texts[at : at + 2] == ["for", "role"]]
    elif _is_owner_change(texts):
        positions = [len(texts) - 1]
    else:
        return sql
    for position in sorted(positions, reverse=True):
        token = tokens[position]
        if token.text != "public":
            name = name_of(lexer.name(token.text))
            if name is None:
                return None
            sql = sql[: token.start] + Identifier(name).as_string() + sql[token.end :]
    return sql
