"""`manage.py move SUBCOMMAND` moves a database in from a running PostgreSQL (docs/how-to/moving.md)."""

from __future__ import annotations

import getpass
import os
import shlex
import signal
import sys
import time
from argparse import ArgumentTypeError
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from rich.console import Console
from rich.live import Live
from rich.text import Text

from monitoring.server import store
from monitoring.server.accounts import actors
from monitoring.server.backups.jobs import DEFAULT_CONCURRENCY
from monitoring.server.backups.terminal import one_line
from monitoring.server.management import bulk
from monitoring.server.management.questions import UNCHANGED, confirm
from monitoring.server.models import Via
from monitoring.server.moving import check, orders, roles, status
from monitoring.server.moving.errors import MoveError, PasswordMissing
from monitoring.server.moving.findings import listed
from monitoring.server.moving.mover import Mover, Terminal, refusal
from monitoring.server.moving.record import Action, Answer, Identity, Phase, Progress, Record, State, Summary, summaries
from monitoring.server.moving.source import catalog, publication
from monitoring.server.moving.source.address import Source
from monitoring.server.operations import audit
from txstore.client import Cluster
from txstore.client.pool import request_origin
from txstore.config.data_dir import MANAGE
from txstore.errors import BadRequest, StoreError

LOG_EVERY_S = 10.0  # without a terminal, the progress is printed this often
SOURCE_HELP = "such as postgresql://USER@HOST/DATABASE; give the password in PGPASSWORD or ~/.pgpass"
CONVERT_ENCODING_HELP = "accepts a source that is not in UTF8, although its texts get other bytes"
MAP_ROLE_HELP = "gives the rights of the source's ROLE to the store's role NAME, which may exist; can be repeated"

HELP_TEXTS = {
    Action.VERIFY: "Compare the schema and every table on both sides, while writes go on.",
    Action.CUTOVER: "Stop the writes at the source, and open the store for them.",
    Action.BACK: "Stop the writes in the store, and give them back to the source.",
    Action.FINISH: "Stay in the store, and give up the way back.",
    Action.ABANDON: "Stay at the source, and drop the store's copy.",
}
QUESTIONS = {
    Action.CUTOVER: "This adds a trigger to each table of the source, which refuses all writes from then on.\n"
    "The application must then connect to the store. Cut over?",
    Action.BACK: "This stops the writes to {database} in the store, and opens the source again.\n"
    "The application must then connect to the source. Go back?",
    Action.FINISH: "The source will get no more changes, so there will be no way back. Finish?",
    Action.ABANDON: "This drops the database {database} in the store, and removes the move from the source. Abandon?",
}

RolePairs = list[tuple[str, str]]


class _OrderFailed(BadRequest):
    """Gives the log of operations its outcome. The `reason` stays out of that log, because it may quote rows."""

    def __init__(self, reason: str) -> None:
        super().__init__("has failed, and the command has printed why")
        self.reason = reason


class Command(BaseCommand):
    """Checks, runs and steers a move."""

    help = "Move a database in from a running PostgreSQL, with a way back."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parsers = parser.add_subparsers(required=True, metavar="SUBCOMMAND")

        def add(name: str, method: Callable[..., None], text: str, asks: bool) -> CommandParser:
            subparser = parsers.add_parser(name, help=text, description=text)
            subparser.set_defaults(subcommand=method)
            subparser.add_argument("--database", default="", help="its name in the store (default: the source's)")
            if asks:
                subparser.add_argument("--yes", action="store_true", help="do not ask")
            return subparser

        checking = add("check", self._check, "List the obstacles to a move, and change nothing at the source.", False)
        checking.add_argument("address", metavar="SOURCE", help=SOURCE_HELP)
        starting = add("start", self._start, "Copy and follow until the move ends. Run it again to resume.", True)
        starting.add_argument("address", metavar="SOURCE", help=SOURCE_HELP)
        starting.add_argument(
            "--jobs", type=bulk.positive, default=DEFAULT_CONCURRENCY, help="tables at once (default: %(default)s)"
        )
        for subparser in (checking, starting):
            subparser.add_argument(
                "--map-role", action="append", default=[], type=_role_pair, metavar="ROLE=NAME", help=MAP_ROLE_HELP
            )
            subparser.add_argument("--convert-encoding", action="store_true", help=CONVERT_ENCODING_HELP)
        add("status", self._status, "Show the phase, the progress and the lag of each move.", False)
        for action, text in HELP_TEXTS.items():
            ordering = add(action, self._order, text, action in QUESTIONS)
            ordering.set_defaults(action=action, without_source=False)
            if action == Action.CUTOVER:
                ordering.add_argument("--accept-differences", action="store_true", help="even if the sides differ")
            if action in (Action.FINISH, Action.ABANDON):
                ordering.add_argument("--without-source", action="store_true", help="if the source is gone for good")

    def handle(self, *, subcommand: Callable[..., None], **arguments: Any) -> None:
        try:
            with store.operator_client() as cluster, request_origin.set(actors.current().origin):
                subcommand(cluster, **arguments)
        except (MoveError, StoreError) as error:
            # The error may have the name of a user's table, or a value.
            message = one_line(str(error)).removesuffix(".")
            raise CommandError(f"{message[:1].upper()}{message[1:]}.") from None
        except KeyboardInterrupt:
            message = f"Stopped. `{MANAGE} move status` shows where the move stands."
            raise CommandError(message, returncode=bulk.INTERRUPTED) from None

    def _check(
        self, cluster: Cluster, *, address: str, database: str, map_role: RolePairs, convert_encoding: bool, **_: Any
    ) -> None:
        source = Source(address)
        database = database or _database_of(source)
        report = _checked(cluster, source, database, dict(map_role), converts_encoding=convert_encoding)
        self._print(report.lines())
        if report.obstacles:
            raise SystemExit(1)

    def _start(
        self,
        cluster: Cluster,
        *,
        address: str,
        database: str,
        yes: bool,
        jobs: int,
        map_role: RolePairs,
        convert_encoding: bool,
        **_: Any,
    ) -> None:
        source = Source(address)
        moves = [move for move in summaries(cluster) if move.identity.source == source.address]
        database = database or (moves[0].database if moves else _database_of(source))
        record = Record(cluster, database)
        identity = record.read(Identity) or self._create(record, source, dict(map_role), convert_encoding, yes)
        if identity.source != source.address:
            raise MoveError(f"the database {database} is being moved from another address: {identity.source}")
        if further := dict(set(map_role) - (identity.roles or {}).items()):
            _map_further_roles(record, source, further)
        if (state := record.read(State)) is not None and state.phase == Phase.RETURNED:
            advice = f"To move it again, first drop the store's outdated copy with `{MANAGE} move abandon`"
            raise MoveError(f"the database {database} has gone back to the source. {advice}")
        _treat_signals_as_ctrl_c()  # so the mover reports that it has stopped
        with _terminal() as terminal:
            Mover(record, source, identity, terminal, jobs).run()
        self._print([f"The move of {database} has ended.", *_next_commands(record)])

    def _create(
        self, record: Record, source: Source, mapped: dict[str, str], converts_encoding: bool, yes: bool
    ) -> Identity:
        options = {"converts_encoding": converts_encoding, "is_thorough": False}
        if obstacles := _checked(record.cluster, source, record.database, mapped, **options).obstacles:
            self._print([one_line(str(obstacle)) for obstacle in obstacles])
            raise MoveError(f"the move cannot start. {UNCHANGED}")
        with closing(source.connect()) as connection:
            tables = [one_line(str(table)) for table in catalog.tables_without_identity(connection)]
            identity = Identity(publication.new_name(), source.address, catalog.database_id(connection), mapped)
        lines = [f"This adds a publication, a replication slot and a schema named {identity.name} to the source."]
        if tables:
            lines.append(f"It sets REPLICA IDENTITY FULL there until the move ends, for: {listed(tables)}.")
        lines.append(f"It creates the database {record.database} and the missing roles in the store. Start?")
        if not yes:
            confirm("\n".join(lines))
        what = _start_command(record, source, mapped)
        audit.logged(what, getpass.getuser(), Via.COMMAND, lambda: record.create(identity), lambda _: "has begun")
        return identity

    def _status(self, cluster: Cluster, *, database: str, **_: Any) -> None:
        moves = [_chosen(cluster, database)] if database else summaries(cluster)
        self._print([one_line(line) for move in moves for line in status.describe(move)] or ["There is no move."])

    def _order(
        self,
        cluster: Cluster,
        *,
        action: Action,
        database: str,
        without_source: bool,
        yes: bool = False,
        accept_differences: bool = False,
        **_: Any,
    ) -> None:
        move = _chosen(cluster, database)
        record = Record(cluster, move.database)
        if reason := refusal(action, move.state.phase):
            raise CommandError("\n".join([reason, *_next_commands(record)]))
        if action == Action.VERIFY:
            answer = self._carry_out(record, move.identity, action)
            self._print(answer.lines)
            if not answer.is_success:
                raise SystemExit(1)
            return
        if not yes:
            confirm(QUESTIONS[action].format(database=move.database))
        if record.read(Identity) != move.identity:  # the question may have waited for long
            raise MoveError(f"that move has ended meanwhile. {UNCHANGED}")
        is_source_clean = move.state.phase == Phase.RETURNED  # its role for the mover may be gone too
        if without_source and not is_source_clean and _is_reachable(move.identity):
            raise MoveError(f"the source answers, so run the command without --without-source. {UNCHANGED}")

        def act() -> list[str]:
            try:
                if is_source_clean and action == Action.ABANDON:
                    orders.end_without_source(record, action)
                    return _afterwards(record, move, action)
                if without_source:
                    orders.end_without_source(record, action)
                    return [f"The move has ended. {_leftovers(move.identity.name)}"]
                answer = self._carry_out(record, move.identity, action, accept_differences)
            except MoveError as error:
                raise _OrderFailed(str(error)) from None
            if not answer.is_success:
                raise _OrderFailed(" ".join(answer.lines))
            return answer.lines + _afterwards(record, move, action)

        what = f"move {action} --database {move.database}{' --without-source' if without_source else ''}"
        what += " --accept-differences" if accept_differences else ""
        try:
            self._print(audit.logged(what, getpass.getuser(), Via.COMMAND, act, " ".join))
        except _OrderFailed as error:
            raise MoveError(error.reason) from None

    def _carry_out(
        self, record: Record, identity: Identity, action: Action, accepts_differences: bool = False
    ) -> Answer:
        _treat_signals_as_ctrl_c()  # so a side gets its writes back first
        with _terminal() as terminal:
            return orders.carry_out(record, identity, action, terminal, accepts_differences)

    def _print(self, lines: list[str]) -> None:
        self.stdout.write("\n".join(lines))
        self.stdout.flush()


def _role_pair(text: str) -> tuple[str, str]:
    role, _, name = text.partition("=")
    if not role or not name:
        raise ArgumentTypeError("give the source's role and its name in the store, as in app=shop_app")
    return role, name


def _start_command(record: Record, source: Source, mapped: dict[str, str]) -> str:
    options = "".join(f" --map-role {shlex.quote('='.join(pair))}" for pair in mapped.items())
    return f"move start {shlex.quote(source.address)} --database {record.database}{options}"


def _map_further_roles(record: Record, source: Source, mapped: dict[str, str]) -> None:
    state = record.read(State)
    if state is None or state.phase != Phase.MOVED:
        raise MoveError("the move has begun with other roles: leave out --map-role, or abandon it and start again")
    with closing(source.connect()) as connection:
        work = partial(roles.map_further_roles, record.cluster, record.database, connection, mapped)
        what = _start_command(record, source, mapped)
        audit.logged(what, getpass.getuser(), Via.COMMAND, work, lambda _: "has mapped the roles")


def _checked(
    cluster: Cluster, source: Source, database: str, mapped: dict[str, str], **options: bool
) -> check.CheckReport:
    with _live_line(_error_console()) as show:
        return check.check(cluster, source, database, show, mapped, **options)


def _treat_signals_as_ctrl_c() -> None:
    def on_hangup(number: int, frame: object) -> None:
        # The terminal is gone, so a later message would fail and stop the rollback.
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())
        os.dup2(nowhere, sys.stderr.fileno())
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the kernel and the shell may each send one
        raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, on_hangup)


def _error_console() -> Console:
    return Console(stderr=True, soft_wrap=True)


@contextmanager
def _terminal() -> Iterator[Terminal]:
    console = _error_console()  # only the console of the live line can print above it
    with _live_line(console) as show:

        def show_progress(state: State, progress: Progress) -> None:
            show(status.one_line_progress(state, progress))

        yield Terminal(lambda line: console.print(Text(one_line(line))), show_progress)


@contextmanager
def _live_line(console: Console) -> Iterator[Callable[[str], None]]:
    """Yields a function that shows the progress."""
    logged_at = time.monotonic()

    def log(line: str) -> None:
        nonlocal logged_at
        if time.monotonic() >= logged_at + LOG_EVERY_S:
            logged_at = time.monotonic()
            console.print(Text(one_line(line)))

    if not console.is_terminal:
        yield log
        return
    with Live(console=console, transient=True) as live:
        yield lambda line: live.update(Text(one_line(line)))


def _database_of(source: Source) -> str:
    with closing(source.connect()) as connection:
        return connection.info.dbname


def _is_reachable(identity: Identity) -> bool:
    """A refused log-in counts as gone, because the database or the role may have been dropped."""
    try:
        with closing(Source(identity.source).connect()) as connection:
            return catalog.database_id(connection) == identity.source_id
    except PasswordMissing:
        raise  # the source may well be there
    except MoveError:
        return False


def _chosen(cluster: Cluster, database: str) -> Summary:
    moves = [move for move in summaries(cluster) if database in ("", move.database)]
    if not moves:
        raise MoveError(f"there is no move into {database}" if database else "there is no move")
    if len(moves) > 1:
        raise MoveError(f"name one of these with --database: {', '.join(move.database for move in moves)}")
    return moves[0]


def _leftovers(name: str) -> str:
    slot = f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{name}';"
    drops = f"{slot} DROP PUBLICATION {name};"
    return f"If the source still exists, run there: {drops} To let it take writes: DROP SCHEMA {name} CASCADE;"


def _afterwards(record: Record, move: Summary, action: Action) -> list[str]:
    """Returns what the user should know after the action has succeeded."""
    if action == Action.FINISH:
        return [
            "The move is finished, and its slot and publication are gone. The source still refuses writes.",
            f"To open it, run there as the mover's role: DROP SCHEMA {move.identity.name} CASCADE;",
        ]
    if action == Action.ABANDON:
        return ["The move is abandoned. Nothing of it is left at the source, and the store keeps only its roles."]
    target = f"the store's SQL server, with the database {move.database}" if action == Action.CUTOVER else "the source"
    return [f"Now point the application at {target}.", *_next_commands(record)]


def _next_commands(record: Record) -> list[str]:
    with suppress(StoreError):  # these are only advice
        for summary in summaries(record.cluster):
            if summary.database == record.database:
                return [f"{label}: {command}" for label, command in status.next_commands(summary)]
    return []
