"""Asks an SQL server for its connections, and has it cancel or end one. activity.py is the other side.

The web server uses this for the admin. An SQL server uses it to reach a session that another SQL server has.

If a server hangs, the caller waits up to TIMEOUT_S for the log-in, and as long again for the answer.
"""

import asyncio
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum
from typing import Any

import msgspec
import psycopg
from django.conf import settings
from django.utils.crypto import salted_hmac

from monitoring.server import store
from txstore.config import tls
from txstore.errors import OutcomeUnknown, Unavailable
from txstore.http_client import shut_down_after
from txstore.protocol.relay import AdvisoryLock

ADMIN_USER = "txstore admin"  # the name of a Django user cannot have a space


class AdminCommand(StrEnum):
    """A command that ADMIN_USER may send to a SQL server."""

    LIST = "list"  # lists its connections
    CANCEL = "cancel"  # cancels a connection's statement
    END = "end"  # ends a connection


# These are two of the states of a `Connection`.
ACTIVE = "active"
IDLE = "idle"
TIMEOUT_S = 3
ANY_USER = "*"  # in place of the user in the id of a connection, this matches every user

# Any user can keep _USER_THREADS busy with pg_cancel_backend, so administrators have their own.
_USER_THREADS = ThreadPoolExecutor(4, "signals for users")
_ADMIN_THREADS = ThreadPoolExecutor(4, "signals for administrators")


class Connection(msgspec.Struct, frozen=True):
    """Describes one client's connection, much like a row of pg_stat_activity.

    `id` is "USER-PID", with the id of its user. The client has been connected for `age_ms`, and in its `state` for
    `state_ms`. `statement` is the start of the one that runs, or of the last one in an open transaction. `transaction`
    is the id of that transaction, or "" unless it takes locks.

    The last fields serve pg_stat_activity. Outside a transaction, an idle session has its `last_statement`. The times
    are in milliseconds since 1970, or 0 if there is none.
    """

    id: str
    pid: int
    user: str
    address: str
    application: str
    is_encrypted: bool
    age_ms: int
    state: str
    state_ms: int
    statement: str
    transaction: str
    database: str = ""
    node: int = 0  # the number of the node that holds its session
    role_id: int = 0
    is_superuser: bool = False
    port: int = 0  # of the client
    last_statement: str = ""
    connected_ms: int = 0
    transaction_start_ms: int = 0
    statement_start_ms: int = 0
    state_change_ms: int = 0
    advisory_locks: list[AdvisoryLock] = []


def admin_password() -> str:
    """Returns the password of ADMIN_USER, which all hosts of the cluster derive from their shared key."""
    return str(
        salted_hmac("txstore.connections", ADMIN_USER, settings.DATA_DIR.hosts_key(), algorithm="sha256").hexdigest()
    )


def cancel_key(pid: int) -> bytes:
    """Returns the body of a session's BackendKeyData, with which its client can cancel: its pid, and four secret bytes.

    These bytes are an HMAC of the pid under the hosts' shared key. So every server can verify a key, and none passes a
    guessed one on to the others.
    """
    secret = salted_hmac("txstore.cancel", str(pid), settings.DATA_DIR.hosts_key(), algorithm="sha256").digest()
    return pid.to_bytes(4, "big") + secret[:4]


def sql_servers() -> list[str]:
    """Returns the URLs of the cluster's SQL servers."""
    return [url for url in store.servers() if not url.startswith("http")]


def send(server: str, action: AdminCommand, id: str = "") -> list[Connection]:
    """Sends a command to the SQL server with the URL `server`. Raises Unavailable or OutcomeUnknown.

    Returns the connection with this id, if it exists. LIST without an id returns all.
    """
    # Shutting down a duplicate of the socket ends psycopg's wait for an answer.
    with _connect(server) as connection, socket.socket(fileno=os.dup(connection.fileno())) as sock:
        try:
            with shut_down_after(TIMEOUT_S, sock):
                ((answer,),) = connection.execute(f"{action} {id}")
        except psycopg.Error as error:
            raise OutcomeUnknown(f"{server} got the command, but did not answer within {TIMEOUT_S} s") from error
    return msgspec.json.decode(answer, type=list[Connection])


async def signal(action: AdminCommand, pid: int, is_administrator: bool = False) -> Connection | None:
    """Lists, cancels or ends the session `pid` on whichever server has it.

    Returns its connection, or None if no server has it. Raises the error of one that did not answer, and so may.
    """
    threads = _ADMIN_THREADS if is_administrator else _USER_THREADS
    return await asyncio.get_running_loop().run_in_executor(threads, _send_to_all, action, f"{ANY_USER}-{pid}")


def _send_to_all(action: AdminCommand, id: str) -> Connection | None:
    if not (servers := sql_servers()):
        raise Unavailable("no session was stopped, because TXSTORE_SERVERS names no SQL server: set it for this one")
    failure = None
    for server in servers:
        try:
            if connections := send(server, action, id):
                return connections[0]
        except (Unavailable, OutcomeUnknown) as error:
            failure = error
    if failure is not None:
        raise failure
    return None


def _connect(server: str) -> psycopg.Connection:
    options: dict[str, Any] = {
        "dbname": "txstore",
        "user": ADMIN_USER,
        "password": admin_password(),
        "connect_timeout": TIMEOUT_S,
    }
    options |= tls.libpq_options(settings.DATA_DIR, os.environ)
    try:
        return psycopg.connect(server, autocommit=True, **options)
    except psycopg.Error as error:
        raise Unavailable(f"{server} cannot be reached: {str(error).splitlines()[0]}") from error
