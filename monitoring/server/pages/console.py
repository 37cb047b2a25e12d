"""The SQL console runs a text as one transaction of the user who is logged in, as the REST API would.

*Invariants*: the nodes decide what the user may do, and a user who may not write sends only read-only requests.
A form that is sent twice, as by a reload, writes once, because both requests get the same idempotency key.
"""

import io
import json
import re
import time
from contextlib import closing, suppress
from typing import Any, NamedTuple
from uuid import UUID, uuid4, uuid5

from django import forms
from django.contrib import admin
from django.contrib.auth.models import User
from django.http import HttpRequest, HttpResponse
from django.views.decorators.http import require_http_methods
from msgspec.structs import replace

from monitoring.pages.views import may_read, render_page
from monitoring.server import store
from monitoring.server.accounts.callers import logged_in_user
from monitoring.server.roles.admission import Action, is_admitted
from nodes.grammar import syntax_of
from txstore.client import Cluster, pages
from txstore.client.bulk import formats
from txstore.client.bulk.layout import MEDIA_TYPES, FileFormat
from txstore.errors import BadRequest, Forbidden, StoreError, TooLarge
from txstore.protocol import ids
from txstore.protocol.classifier import CommandKind
from txstore.protocol.lexer import Token, split_statements
from txstore.protocol.requests import (
    DEFAULT_DATABASE,
    PAGE_ROWS,
    SPOOLED,
    PageRequest,
    Reply,
    Request,
    Result,
    Statement,
)

TIMEOUT_S = 30
LISTING_S = 2  # the timeout for the list of databases
MAX_CHARACTERS = 100_000
MAX_STATEMENTS = 100
MAX_ROWS = 200  # shown of each result
MAX_CELLS = 10_000  # shown of all results together
MAX_CELL_CHARACTERS = 500
EXCERPT_CHARACTERS = 80  # on each side of an error
MAX_EXPORTED_CELLS = 500_000
MAX_EXPORTED_CHARACTERS = 32 << 20

# These types of results have other names in PostgreSQL's catalog. For the rest, only the letter case differs.
_BASE_TYPES = {"INT": "integer", "TIMESTAMP": "timestamp without time zone"}
# This is the state of an SQL session, as the SQL server would send it. The console has no pid, and sets nothing.
_SESSION = json.dumps({"pid": 0, "settings": {}})


class ConsoleForm(forms.Form):
    """The console's input. Each page gets a random `nonce`, from which the request's idempotency key is derived."""

    sql = forms.CharField(max_length=MAX_CHARACTERS, strip=False)
    nonce = forms.UUIDField()


class Command(NamedTuple):
    """One statement, which begins at `start` in the text.

    `kind` says whether it reads or writes (txstore/protocol/classifier.py), and `tag` is PostgreSQL's command tag.
    """

    sql: str
    start: int
    kind: CommandKind
    tag: str


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def console(request: HttpRequest) -> HttpResponse:
    """Shows the console, and runs its text after a POST. A link can fill in the text, but runs nothing."""
    if not may_read(request):
        return render_page(request, "txstore/console", "SQL console", {}, 403)
    sql = (request.POST or request.GET).get("sql", "").replace("\r\n", "\n")
    context: dict[str, Any] = {"sql": sql, "nonce": uuid4(), "timeout_s": TIMEOUT_S, "max_rows": MAX_ROWS}
    context |= database_context(request)
    if request.method == "POST":
        context["form"] = form = ConsoleForm(request.POST)
        if form.is_valid() and "export" in request.POST:
            commands = [_command(sql, tokens) for tokens in split_statements(sql)]
            try:
                return _exported(store.on_behalf_of(logged_in_user(request), context["dbname"]), commands)
            except StoreError as error:
                context["failure"] = _failure(error, sql, commands)
        elif form.is_valid():
            context |= run(
                logged_in_user(request), context["dbname"], sql, MAX_ROWS, TIMEOUT_S, form.cleaned_data["nonce"]
            )
            if "failure" in context:  # it may have committed, so the next try needs the same idempotency key
                context["nonce"] = form.cleaned_data["nonce"]
    return render_page(request, "txstore/console", "SQL console", context)


def database_context(request: HttpRequest) -> dict[str, Any]:
    """Returns the database that the request names, and those that a page offers."""
    chosen = dbname_of(request)
    names = set[str]()
    with suppress(StoreError):
        names = {
            database.name for database in store.cluster().databases(timeout=LISTING_S) if database.allows_connections
        }
    return {"dbname": chosen, "databases": sorted(names | {chosen})}


def dbname_of(request: HttpRequest) -> str:
    return (request.POST or request.GET).get("dbname") or DEFAULT_DATABASE


def run(
    user: User, dbname: str, sql: str, max_rows: int, timeout_s: float, nonce: UUID | None = None
) -> dict[str, Any]:
    """Runs the statements of `sql` as one transaction of the user, who must be allowed to read.

    Returns the context for the template: the `reply` and its `results`, or a `failure`. Without a `nonce`, the
    transaction is read-only.
    """
    commands = [_command(sql, tokens) for tokens in split_statements(sql)]
    begun = time.monotonic()
    try:
        # The key depends on the text too, so that an edited text is a new request.
        key = str(uuid5(nonce, f"{dbname} {sql}")) if nonce else ""
        reply = _submit(user, dbname, commands, max_rows, timeout_s, key)
    except StoreError as error:
        return {"failure": _failure(error, sql, commands)}
    rows_shown = min(max_rows, MAX_CELLS // max(1, sum(len(result.columns) for result in reply.results)))
    results = [_result(command, result, rows_shown) for command, result in zip(commands, reply.results, strict=False)]
    return {"reply": reply, "results": results, "took_s": time.monotonic() - begun}


def _command(sql: str, tokens: list[Token]) -> Command:
    """Returns the statement that has these tokens. One that cannot be parsed counts as a read."""
    text = sql[tokens[0].start : tokens[-1].end]
    try:
        syntax = syntax_of(text, [token.text for token in tokens])
    except StoreError:  # the store reports it, with the number of the statement
        return Command(text, tokens[0].start, CommandKind.READ, "")
    return Command(text, tokens[0].start, syntax.kind, syntax.tag)


def _statement(command: Command) -> Statement:
    return Statement(command.sql, as_text=True, session=_SESSION, settings=())


def _submit(user: User, dbname: str, commands: list[Command], max_rows: int, timeout_s: float, key: str) -> Reply:
    """Sends the statements as one request. It may write only with an idempotency `key`, and if the user may."""
    if not 1 <= len(commands) <= MAX_STATEMENTS:
        raise BadRequest(f"the console runs 1 to {MAX_STATEMENTS} statements at once, not {len(commands)}")
    cluster = store.on_behalf_of(user, dbname)
    may_write = bool(key) and is_admitted(user, Action.WRITE_SOME)
    statements = [_statement(command) for command in commands]
    timeout_ms = round(timeout_s * 1_000)
    only_reads = all(command.kind == CommandKind.READ for command in commands)
    # A key would make a read take locks. Only running a SELECT shows whether one of its functions writes.
    if only_reads or not may_write:
        request = Request(statements, timeout_ms, read_only=True)
        try:
            is_query = only_reads and len(commands) == 1
            return _first_rows(cluster, request, max_rows) if is_query else cluster.submit(request)
        except BadRequest as error:
            if error.info.sqlstate != "25006":  # read_only_sql_transaction
                raise
    if not may_write:
        raise Forbidden(f"the user {user.get_username()} may not write: that requires the group writers")
    return cluster.submit(Request([replace(statement, page=None) for statement in statements], timeout_ms, key=key))


def _first_rows(cluster: Cluster, request: Request, max_rows: int) -> Reply:
    """Reads pages of a query until it has more than `max_rows` rows, so that a large table costs little."""
    deadline = time.monotonic() + request.timeout_ms / 1_000
    (statement,) = request.statements
    statement.page = PageRequest(max_rows + 1)
    reply = cluster.submit(request)
    for result in reply.results:
        while result.next and not result.next.startswith(SPOOLED) and len(result.rows) <= max_rows:
            if (left_ms := round((deadline - time.monotonic()) * 1_000)) <= 0:
                raise BadRequest("canceling statement due to statement timeout", sqlstate="57014")
            statement.page = PageRequest(PAGE_ROWS, result.next)
            (page,) = cluster.submit(Request([statement], left_ms, read_only=True, as_of=str(reply.ts))).results
            result.rows += [[_shortened(value) for value in row] for row in page.rows[: max_rows + 1]]
            result.next = page.next
        # The node keeps the rest of this result on disk, and a request for 0 rows deletes it.
        if result.next.startswith(SPOOLED):
            with suppress(StoreError):  # the node deletes the rest of the result later by itself
                cluster.submit(Request([Statement("FETCH", page=PageRequest(0, result.next))], read_only=True))
    return reply


def _exported(cluster: Cluster, commands: list[Command]) -> HttpResponse:
    """Returns the whole result of a single query as a workbook. It reads one snapshot, and never writes."""
    if len(commands) != 1 or commands[0].kind != CommandKind.READ:
        raise BadRequest("an export takes a single query; nothing was run")
    deadline = time.monotonic() + TIMEOUT_S
    request = Request([_statement(commands[0])], TIMEOUT_S * 1_000)
    reply = cluster.submit(pages.page_request(request, PAGE_ROWS, ""))
    columns = [(column.name, _BASE_TYPES.get(column.type, column.type.lower())) for column in reply.results[0].columns]
    file = io.BytesIO()
    cells = 0
    characters = 0
    with closing(formats.optional(FileFormat.XLSX).SheetWriter(columns, file)) as writer:
        while True:
            rows = reply.results[0].rows
            cells += len(rows) * max(1, len(columns))
            characters += sum(len(text or "") for row in rows for text in row)
            if cells > MAX_EXPORTED_CELLS or characters > MAX_EXPORTED_CHARACTERS or time.monotonic() > deadline:
                limits = f"{MAX_EXPORTED_CELLS:,} values, {MAX_EXPORTED_CHARACTERS >> 20} MiB and {TIMEOUT_S} s"
                raise TooLarge(
                    f"an export is limited to {limits}: select less, or unload a view with `manage.py unload`"
                )
            writer.add(rows)
            if not (cursor := pages.next_cursor(request, reply)):
                break
            reply = cluster.submit(pages.page_request(request, PAGE_ROWS, cursor))
    headers = {"Content-Disposition": 'attachment; filename="result.xlsx"'}
    return HttpResponse(file.getvalue(), content_type=MEDIA_TYPES[FileFormat.XLSX], headers=headers)


def _result(command: Command, result: Result, max_rows: int) -> dict[str, Any]:
    """Formats the result of one statement. `changed` counts the rows that it wrote, and is None for a read."""
    counts_writes = command.kind == CommandKind.WRITE and command.tag not in ("SELECT", "EXPLAIN")
    return {
        # PostgreSQL's tag for an INSERT is "INSERT 0", which the number of rows follows.
        "tag": command.tag.removesuffix(" 0"),
        "changed": result.row_count if counts_writes else None,
        "columns": result.columns,
        "rows": [[_shortened(value) for value in row] for row in result.rows[:max_rows]],
        "has_more": bool(result.next) or len(result.rows) > max_rows,
    }


def _shortened(value: str | None) -> str | None:
    return f"{value[:MAX_CELL_CHARACTERS]}…" if value and len(value) > MAX_CELL_CHARACTERS else value


def _failure(error: StoreError, sql: str, commands: list[Command]) -> dict[str, Any]:
    """Formats an error, with its `place` in the text. One without a position points to its statement, if there are
    several.
    """
    info = error.info
    position = error.info.detail.get("position", 0)  # It counts from 1, within the statement.
    failure: dict[str, Any] = {"info": info, "has_key": ids.is_key(info.transaction)}
    if 0 <= info.statement < len(commands) and (position or len(commands) > 1):
        failure["place"] = _place(sql, commands[info.statement].start + max(0, position - 1))
    return failure


def _place(sql: str, at: int) -> dict[str, Any]:
    """Returns the line and column of the offset `at`, with the word there and the text around it."""
    before = sql[:at].rpartition("\n")[2]
    rest = sql[at:].partition("\n")[0][:EXCERPT_CHARACTERS]
    word = match[0] if (match := re.match(r"\w+", rest)) else rest[:1]
    excerpt = {"before": before[-EXCERPT_CHARACTERS:], "word": word or " ", "after": rest[len(word) :]}
    return excerpt | {"at": at, "line": sql.count("\n", 0, at) + 1, "column": len(before) + 1}
