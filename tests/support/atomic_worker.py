"""Moves money with `distributed_atomic` in a separate Django project: `python -m tests.support.atomic_worker JSON`.

Each move inserts its id into the databases `left` and `right`, and with `store` also into a table of txstore.

The program kills itself with kill -9 at the step `die_at`, or with the probability `crash_rate` at any of STEPS. With
the probability `stall_rate` it sleeps until recovery considers its transaction abandoned. It prints one line per event:

    done ID            the move was committed
    refused ID WHY     the move did not happen
    unknown ID WHY     the outcome is unknown
    died STEP          the process kills itself
    slept STEP         the process was late

With `processes` it forks that many workers, and replaces dead ones until `kills` have died.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import random
import signal
import sys
import time
import uuid
from collections.abc import Callable
from multiprocessing.connection import wait
from typing import Any

import django
from django.conf import settings
from django.core.management import call_command

from tests.support import timeouts
from txstore.errors import TxnOutcome

STEPS = (
    "before PREPARE in left", "after PREPARE in left", "before PREPARE in right", "after PREPARE in right",
    "before the decision", "after the decision",
    "before COMMIT in left", "after COMMIT in left", "before COMMIT in right", "after COMMIT in right",
)  # fmt: skip
COMMANDS = {"PREPARE": "PREPARE TRANSACTION", "COMMIT": "COMMIT PREPARED"}
DATABASES = ("left", "right")
ACCOUNTS = 2000
BALANCE = 1000
WITH_STORE = "store-"  # the id prefix of moves in which the store takes part
PAUSE_S = 0.2  # after an error
STALL_S = 3.5
TABLES = f"""
    CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL);
    CREATE TABLE moves (id TEXT PRIMARY KEY);
    INSERT INTO accounts SELECT id, {BALANCE} FROM generate_series(1, {ACCOUNTS}) id"""


def database(address: str) -> dict[str, Any]:
    """Converts a connection string to an entry of Django's DATABASES. It gives up on a server after a few seconds."""
    found = dict(part.split("=") for part in address.split())
    names = {"HOST": found["host"], "PORT": found["port"], "USER": found["user"], "NAME": found["dbname"]}
    seconds = timeouts.scaled(2)
    options = {"connect_timeout": seconds, "options": f"-c lock_timeout={seconds}s"}
    return {"ENGINE": "django.db.backends.postgresql", **names, "OPTIONS": options, "CONN_MAX_AGE": None}


def configure(databases: dict[str, str], nodes: str, secret: str) -> None:
    settings.configure(
        DATABASES={
            "default": {},
            "lite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
            **{alias: database(address) for alias, address in databases.items()},
        },
        INSTALLED_APPS=["txstore.atomic"],
        TXSTORE_NODES_AT=nodes,
        TXSTORE_SECRET=secret,
    )
    django.setup()
    timeouts.lengthen_in_application()


def move(id: str, rng: random.Random, account: int = 0) -> None:
    """Moves one unit between the databases, in a random direction."""
    from django.db import connections

    amounts = dict(zip(DATABASES, rng.choice([(-1, 1), (1, -1)]), strict=True))
    for alias, amount in amounts.items():
        with connections[alias].cursor() as cursor:
            cursor.execute("INSERT INTO moves VALUES (%s)", [id])
            chosen = account or rng.randint(1, ACCOUNTS)
            cursor.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", [amount, chosen])
    if id.startswith(WITH_STORE):
        from txstore.transactions import current_transaction

        current_transaction().execute("INSERT INTO moves (id) VALUES ($1)", [id])


def report(*fields: str) -> None:
    """Writes a line atomically, because several processes share the pipe."""
    os.write(sys.stdout.fileno(), f"{' '.join(fields)}\n".encode())


def install_hooks(should_crash: Callable[[str], bool]) -> None:
    """Installs the crash points from outside, so that the product's code needs no hooks."""
    from django.db import connections

    from txstore.atomic.coordinator import ClientBranch

    def step(name: str) -> None:
        if should_crash(name):
            report("died", name)
            os.kill(os.getpid(), signal.SIGKILL)

    def wrapper_for(alias: str) -> Callable[..., Any]:
        def execute(execute: Any, sql: str, *args: Any) -> Any:
            command = next((command for command, text in COMMANDS.items() if text in str(sql)), "")
            if command:
                step(f"before {command} in {alias}")
            found = execute(sql, *args)
            if command:
                step(f"after {command} in {alias}")
            return found

        return execute

    commit = ClientBranch.commit

    def hooked_commit(*args: Any) -> str:
        step("before the decision")
        found = commit(*args)
        step("after the decision")
        return found

    ClientBranch.commit = hooked_commit
    for alias in DATABASES:
        connections[alias].execute_wrappers.append(wrapper_for(alias))


def work(options: dict[str, Any], seed: int, should_stop: Callable[[], bool]) -> None:
    """Runs one move after another, and at least one."""
    from django.db import Error, close_old_connections, transaction

    from txstore.atomic import distributed_atomic
    from txstore.errors import StoreError

    rng = random.Random(seed)
    faults = random.Random(seed + 1)

    def should_crash(step: str) -> bool:
        if faults.random() < options.get("stall_rate", 0.0):
            time.sleep(STALL_S)
            report("slept", step)
        return step == options.get("die_at") or faults.random() < options.get("crash_rate", 0.0)

    install_hooks(should_crash)
    while True:
        id = (WITH_STORE if options.get("store") else "") + str(uuid.UUID(int=rng.getrandbits(128)))
        try:
            with distributed_atomic(using=DATABASES):
                move(id, rng, options.get("account", 0))
                transaction.on_commit(lambda id=id: report("done", id), using="right")
        except (Error, StoreError) as error:
            is_known = isinstance(error, Error) or error.info.outcome == TxnOutcome.DID_NOT_HAPPEN
            message = str(error).partition("\n")[0]
            report("refused" if is_known else "unknown", id, f"{type(error).__name__}: {message}")
            close_old_connections()  # as at the end of a request
            time.sleep(PAUSE_S)
        if should_stop():
            return


def supervise(processes: int, kills: int, options: dict[str, Any]) -> None:
    """Keeps `processes` workers running, of which every second one also writes to the store. Forking saves Python's
    startup time, and is safe because this process has neither threads nor connections."""
    from django.db import connections

    connections.all()  # imports the PostgreSQL backend
    context = multiprocessing.get_context("fork")
    stopping = context.RawValue("b", 0)  # it has no lock, because a dying process could keep one
    supervisor_pid = os.getpid()
    started = 0
    died = 0
    running: list[Any] = []

    def should_stop() -> bool:
        return bool(stopping.value) or supervisor_pid not in (os.getpid(), os.getppid())

    while running or not should_stop():
        while len(running) < processes and not should_stop():
            child_options = options | {"store": started % 2 == 1}
            seed = options["seed"] * 10_000 + 2 * started
            running.append(context.Process(target=work, args=(child_options, seed, should_stop)))
            running[-1].start()
            started += 1
        wait([process.sentinel for process in running], timeout=1.0)
        ended = [process for process in running if process.exitcode is not None]
        if any(process.exitcode not in (0, -signal.SIGKILL) for process in ended):
            stopping.value = True
            raise SystemExit("a process failed; see above")
        running = [process for process in running if process not in ended]
        died += sum(process.exitcode != 0 for process in ended)
        stopping.value = died >= kills


def main(options: dict[str, Any]) -> None:
    """Runs `recovery` forever, supervises `processes`, or moves money for `seconds`. `account` 0 means any."""
    configure(options["databases"], options["nodes"], options["secret"])
    if options.get("recovery"):
        call_command("settle_prepared", forever=True)
    elif options.get("processes"):
        supervise(options["processes"], options["kills"], options)
    else:
        until = time.monotonic() + options.get("seconds", 0.0)
        work(options, options["seed"], lambda: time.monotonic() >= until)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
