"""Logs in to web servers and SQL servers and runs a query, for the health check `server_answers` and `/readyz`.

A host of a cluster on several hosts probes its own two servers. Otherwise TXSTORE_SERVERS lists them.

The probes log in as an ordinary user who may read, so the servers have no special way in. That user's password and
token follow from `DataDir.hosts_key`, which all hosts share.

*Invariant*: a server that hangs can hold each step of a probe only for TIMEOUT_S.
"""

import json
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import psycopg
from django.conf import settings
from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import Group, User
from django.utils.crypto import salted_hmac
from knox.crypto import hash_token
from knox.models import AuthToken
from knox.settings import CONSTANTS

from monitoring.checks.rules import ProbeResult
from monitoring.server.hosts.reports import hung_programs
from monitoring.server.state import follower
from txstore.config import tls
from txstore.errors import StoreError
from txstore.http_client import post_json, shut_down_after
from txstore.protocol.workload import PROBE_USER

# The shard of the catalog answers the first part, and only the embedded PostgreSQL can evaluate the second. A log-in at
# a SQL server also waits until its node has the current catalog.
QUERY = "SELECT id FROM txstore_tables WHERE name = '' UNION ALL SELECT generate_series(1, 1)"
TIMEOUT_S = 5
# libpq drops the SQLSTATE of a failed log-in, so only these words tell that a SQL server has refused the user.
LOGIN_REFUSALS = ("password authentication failed", "may not read the store", "too many wrong passwords")


def probe_servers() -> list[ProbeResult]:
    """Asks all servers at the same time. A failure is a result, too."""
    if not settings.SERVERS:
        return []
    with ThreadPoolExecutor(len(settings.SERVERS)) as threads:
        results = list(threads.map(partial(_probe, secret=_credential()), settings.SERVERS))
    hung = hung_programs()
    return [replace(result, has_hung=_program_of(result.server) in hung) for result in results]


def _program_of(server: str) -> str:
    """Returns the name that `up` has for the server with this URL."""
    return "web" if server.startswith("http") else "sql"


def probe_server(server: str) -> ProbeResult:
    """Asks the server with this URL. A failure is a result, too."""
    return _probe(server, _credential())


def _refuses_user(error: psycopg.Error) -> bool:
    """Returns whether the error is about PROBE_USER's authorization (SQLSTATE class 28) or privileges."""
    if error.sqlstate is None:
        return any(refusal in str(error) for refusal in LOGIN_REFUSALS)
    return error.sqlstate.startswith("28") or isinstance(error, psycopg.errors.InsufficientPrivilege)


def _credential() -> str:
    """Returns the text that is both the password and the token of PROBE_USER, and creates these if they are missing."""
    secret: str = salted_hmac(
        "txstore.worker.probes", PROBE_USER, settings.DATA_DIR.hosts_key(), algorithm="sha256"
    ).hexdigest()
    if not AuthToken.objects.filter(digest=hash_token(secret)).exists():
        password = make_password(secret)  # this is slow, so it comes before the locks
        with suppress(StoreError):  # the probes then fail, as the queries of users do
            follower.change(partial(_create_user, secret, password))
    return secret


def _create_user(secret: str, password: str) -> None:
    """Creates or resets PROBE_USER, with the hashed `password` and with `secret` as its only token."""
    if AuthToken.objects.filter(digest=hash_token(secret)).exists():
        return  # another host was faster
    user, _ = User.objects.update_or_create(username=PROBE_USER, defaults={"password": password})
    user.groups.set(Group.objects.filter(name="readers"))
    AuthToken.objects.filter(user=user).delete()
    AuthToken(digest=hash_token(secret), token_key=secret[: CONSTANTS.TOKEN_KEY_LENGTH], user=user).save()


def _probe(server: str, secret: str) -> ProbeResult:
    start = time.monotonic()
    failure = ""
    is_user_refused = False
    try:
        if server.startswith("http"):
            _probe_rest(server, secret)
        else:
            _probe_sql(server, secret)
    except (OSError, psycopg.Error) as error:
        is_late = time.monotonic() - start >= TIMEOUT_S
        failure = f"no answer within {TIMEOUT_S} s" if is_late else str(error).partition("\n")[0]
        is_user_refused = isinstance(error, psycopg.Error) and _refuses_user(error)
    return ProbeResult(server, round((time.monotonic() - start) * 1000), failure, is_user_refused=is_user_refused)


def _probe_rest(server: str, token: str) -> None:
    body = json.dumps({"statements": [{"sql": QUERY}]}).encode()
    context = tls.client_context(
        settings.DATA_DIR, os.environ, is_local=bool(settings.HOST) or urlsplit(server).hostname == "127.0.0.1"
    )
    post_json(
        f"{server}/api/v1/transactions",
        body,
        TIMEOUT_S,
        {"Authorization": f"Bearer {token}"},
        is_direct=True,
        context=context,
    )


def _probe_sql(server: str, password: str) -> None:
    options: dict[str, Any] = tls.libpq_options(settings.DATA_DIR, os.environ)
    connection = psycopg.connect(
        server,
        dbname="txstore",
        user=PROBE_USER,
        password=password,
        connect_timeout=TIMEOUT_S,
        autocommit=True,
        **options,
    )
    # psycopg has no timeout for a query, so a duplicate of its socket is shut down when the time is up.
    with connection, socket.socket(fileno=os.dup(connection.fileno())) as sock, shut_down_after(TIMEOUT_S, sock):
        connection.execute(QUERY)
