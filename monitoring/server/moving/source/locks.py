"""Changes the source's schema beside a running application.

All later requests for a lock queue behind one that waits. So a change waits only briefly, lets the application catch
up, and tries again.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import psycopg
from psycopg.errors import DeadlockDetected, LockNotAvailable

from monitoring.server.moving.errors import Blocked, SourceUnavailable
from monitoring.server.moving.source.address import Connection, source_errors
from txstore.protocol.quoting import quote_literal
from txstore.protocol.timing import ExponentialDelay

_FIRST_WAIT_S = 0.05
_AUTOVACUUM_WAIT_S = 2.0  # autovacuum gives way to a session that has waited for deadlock_timeout, which is usually 1 s
# The text of a query is left out, because it may have a password.
_HOLDERS = """
SELECT CASE WHEN pid IS NULL THEN 'a prepared transaction (see pg_prepared_xacts)'
            ELSE concat('process ', pid, ' (', concat_ws(', ', 'user ' || usename, nullif(application_name, ''), state,
                        'in a transaction for ' || round(extract(epoch FROM now() - xact_start)) || ' s'), ')') END
FROM (SELECT DISTINCT pid FROM pg_locks
      WHERE granted AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND relation IN (SELECT to_regclass(name) FROM unnest(%s::text[]) name)) holder
LEFT JOIN pg_stat_activity USING (pid)
ORDER BY xact_start NULLS FIRST LIMIT 5"""


def write_fence_pass(name: str) -> str:
    """Returns the statement after which a transaction passes the write fence of the move `name`."""
    return f"SET LOCAL txstore.mover = {quote_literal(name)}"


@contextmanager
def brief_waits(conn: Connection) -> Iterator[None]:
    """Raises SourceUnavailable once a statement of the block has waited about two seconds for a lock."""
    with source_errors():
        conn.execute(f"SET lock_timeout = {round(_AUTOVACUUM_WAIT_S * 1000)}")
    try:
        yield
    except Blocked as error:
        raise SourceUnavailable("a session at the source has locked a table or a sequence") from error
    finally:
        with suppress(psycopg.Error):  # the connection is lost, which its next user notices
            conn.execute("SET lock_timeout = 0")


@source_errors()
def change_schema(
    conn: Connection, name: str, relations: Sequence[str], sql: str, timeout_s: float, longest_wait_s: float = 0.5
) -> None:
    """Runs `sql`, which locks the `relations`, as one transaction that passes the write fence of the move `name`.

    The application waits for at most `longest_wait_s` at a time. Raises Blocked if an attempt fails after
    `timeout_s`.
    """
    deadline = time.monotonic() + timeout_s
    steps = [write_fence_pass(name)]
    if relations:
        # This lock ends an autovacuum, and no read or write queues behind it.
        steps.append(_lock_timeout(_AUTOVACUUM_WAIT_S))
        steps.append(f"LOCK ONLY {', ONLY '.join(relations)} IN SHARE UPDATE EXCLUSIVE MODE")
    wait = ExponentialDelay(_FIRST_WAIT_S, longest_wait_s)
    while True:
        try:
            # One message is one transaction, so a mover that hangs cannot keep the locks.
            conn.execute("; ".join([*steps, _lock_timeout(wait.seconds), sql]))
            return
        except LockNotAvailable, DeadlockDetected:
            if time.monotonic() >= deadline:
                raise Blocked(_describe_holders(conn, relations)) from None
        time.sleep(wait.seconds)
        wait.double()


def _lock_timeout(wait_s: float) -> str:
    return f"SET LOCAL lock_timeout = {round(wait_s * 1000)}"


def _describe_holders(conn: Connection, relations: Sequence[str]) -> str:
    holders = "; ".join(holder for (holder,) in conn.execute(_HOLDERS, [list(relations)]))
    subject = relations[0] if len(relations) == 1 else "a table"
    return (
        f"the source could not lock {subject}, which is used by {holders or 'other transactions'}: "
        "let those transactions end, or end them with pg_terminate_backend(), and try again"
    )
