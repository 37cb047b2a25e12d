"""Reads the source's schema with pg_dump, as a list of objects with their statements and dependencies.

pg_dump's custom format knows the dependencies, and `pg_restore --verbose` prints them in a header above each object:

    -- TOC entry 3301 (class 2606 OID 16401)
    -- Dependencies: 215 216
    -- Name: orders orders_pkey; Type: CONSTRAINT; Schema: public; Owner: shop

Headers are looked for only between statements, so the body of a function cannot imitate one.
"""

from __future__ import annotations

import re
import secrets
import subprocess
from dataclasses import dataclass, field

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from monitoring.server.moving.errors import MoveError, SourceUnavailable
from monitoring.server.moving.source.address import Source
from monitoring.server.moving.source.names import NAME_PATTERN
from nodes.postgres.server.installation import installation
from txstore.protocol.lexer import split_statements

LOCK_WAIT_MS = 60_000

_OPTIONS = (
    "--format=custom", "--compress=0", "--schema-only", "--no-password", "--encoding=UTF8", "--no-publications",
    "--no-subscriptions", f"--lock-wait-timeout={LOCK_WAIT_MS}",
    f"--exclude-schema={NAME_PATTERN.strip('^$')}",  # pg_dump's patterns always match the whole name
)  # fmt: skip
_RESTORE_OPTIONS = ("--verbose", "--file=-", "--no-tablespaces", "--no-table-access-method")
_HEADER = re.compile(
    r"^-- TOC entry (?P<id>\d+) \(class \d+ OID \d+\)\n(?:-- Dependencies:(?P<needs>[ \d]*)\n)?"
    r"-- Name: (?P<name>.*); Type: (?P<kind>[A-Z ]+); Schema: (?P<schema>.*); Owner: ",
    re.MULTILINE,
)
# The dump sets up its session with these. The statements get the same settings from their context.
_SESSION_SETUP = re.compile(r"SET (?!SESSION AUTHORIZATION)|SELECT pg_catalog\.set_config")
# The options of a column only guide PostgreSQL's planner, or are its own bookkeeping. A minor release may add one that
# an older pg_dump writes out and no server accepts, as 15.20 has added pg_attver.
_NAME = r'(?:"[^"]*"|[^\s"])+'
_COLUMN_OPTIONS = re.compile(rf"ALTER (FOREIGN )?TABLE ONLY {_NAME} ALTER COLUMN {_NAME} SET \(")
# pg_dump prints these if another attempt may succeed. The last two mean that the snapshot's session has ended.
_TRANSIENT = (
    "connection to server", "server closed", "terminating connection", "SSL SYSCALL", "statement timeout",
    "could not receive data", "no connection to the server", "invalid snapshot identifier", "snapshot \"",
)  # fmt: skip


@dataclass(eq=False)
class DumpedObject:
    """An entry of pg_dump's table of contents. `kind` is pg_dump's word, such as TABLE or FK CONSTRAINT.

    `needs` has the ids of the objects that it depends on. `schema` is "" for an object that has none.
    """

    id: int
    kind: str
    schema: str
    name: str
    needs: list[int]
    statements: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        kind = {"ACL": "privileges on", "COMMENT": "comment on"}.get(self.kind)
        if kind is not None:  # the name begins with the kind of the object that this belongs to
            return f"{kind} {self.name}"
        name = f"{self.schema}.{self.name}" if self.schema else self.name
        return f"{self.kind.lower()} {name}"


def dump_schema(source: Source, snapshot_name: str = "") -> list[DumpedObject]:
    """Returns the objects in an order in which they can be created. It reads the exported snapshot if one is named."""
    # The store knows only standard strings, and pg_dump writes those that its session has.
    options = f"{conninfo_to_dict(source.address).get('options', '')} -c standard_conforming_strings=on"
    address = make_conninfo(source.address, options=options.strip())
    snapshot = [f"--snapshot={snapshot_name}"] if snapshot_name else []
    archive = _run("pg_dump", [*_OPTIONS, *snapshot, f"--dbname={address}"], source, b"")
    key = secrets.token_hex(16)
    script = _run("pg_restore", [*_RESTORE_OPTIONS, f"--restrict-key={key}"], source, archive).decode()
    return _parse(re.sub(rf"\\(un)?restrict {key}\n", "", script))


def _run(program: str, arguments: list[str], source: Source, stdin: bytes) -> bytes:
    try:
        with source.environment() as variables:
            # The messages must be in English, to tell which of them are transient.
            environment = {"PGCONNECT_TIMEOUT": "10", **variables, "LC_ALL": "C"}
            command = [str(installation() / program), *arguments]
            result = subprocess.run(command, input=stdin, capture_output=True, env=environment)
    except OSError as error:
        raise MoveError(f"{program} cannot be run on this host: {error}") from None
    if result.returncode == 0:
        return result.stdout
    printed = result.stderr.decode(errors="replace")
    reason = " ".join(printed.partition("error: ")[2].partition("pg_dump: detail: Query was")[0].split())
    reason = reason or f"it has ended with the status {result.returncode}"
    if any(text in reason for text in _TRANSIENT):
        raise SourceUnavailable(f"{program} could not read the source's schema ({reason})")
    raise MoveError(f"{program} cannot read the source's schema: {reason}")


def _parse(script: str) -> list[DumpedObject]:
    objects: list[DumpedObject] = []
    position = 0
    for tokens in split_statements(script):
        for header in _HEADER.finditer(script, position, tokens[0].start):
            needs = [int(id) for id in (header["needs"] or "").split()]
            schema = "" if header["schema"] == "-" else header["schema"]
            objects.append(DumpedObject(int(header["id"]), header["kind"], schema, header["name"], needs))
        position = tokens[-1].end
        sql = script[tokens[0].start : position]
        if not _SESSION_SETUP.match(sql) and not _COLUMN_OPTIONS.match(sql):
            objects[-1].statements.append(sql)
    return objects
