"""Users attack through the SQL port, whose bytes reach the event loop of a node."""

from __future__ import annotations

import os
import socket
from contextlib import closing

import psycopg

from nodes.pgwire.messages import framed
from tests.e2e.noisy_neighbor.attack import PASSWORD, READER, WRITER, attack
from tests.e2e.noisy_neighbor.attacker import DEFAULT_TIMEOUT_S, HOST, Attacker
from tests.support.raw_protocol import SYNC, bind, execute, parse, query


def _flood(attacker: Attacker, data: bytes) -> None:
    """Sends the data on a new connection, and reads until the answers pause."""
    plan = attacker.plan
    login = {"user": f"user{plan.number}", "password": PASSWORD, "dbname": "txstore"}
    try:
        with (
            closing(psycopg.connect(host=HOST, port=plan.sql, **login)) as connection,
            socket.socket(fileno=os.dup(connection.fileno())) as raw,
        ):
            attacker.responses["logged in"] += 1
            raw.settimeout(DEFAULT_TIMEOUT_S)
            raw.sendall(data)
            while raw.recv(1 << 20):
                pass
    except (OSError, psycopg.OperationalError) as error:
        attacker.responses[type(error).__name__] += 1


@attack(READER, concurrency=1)
def tiny_messages(attacker: Attacker) -> None:
    """Sends many thousand messages that need no shard."""
    _flood(attacker, (query("SHOW timezone") + framed(b"d") * 50) * 2_000)


@attack(READER, concurrency=1)
def many_statements(attacker: Attacker) -> None:
    """Sends a query with 20,000 statements."""
    _flood(attacker, query("RESET ALL;" * 20_000))


@attack(READER, concurrency=1)
def many_parameters(attacker: Attacker) -> None:
    """Binds 30,000 parameters again and again."""
    _flood(attacker, parse("SELECT $30000") + bind(*[b"1"] * 30_000) * 10 + SYNC)


@attack(READER, concurrency=1)
def long_results(attacker: Attacker) -> None:
    """Fetches a table, as text and in the binary format."""
    _flood(attacker, query("TABLE goods") + parse("TABLE goods") + bind(results=(1,)) + execute() + SYNC)


@attack(WRITER, concurrency=1)
def unfinished_copies(attacker: Attacker) -> None:
    """Sends rows with COPY, and leaves."""
    rows = b"".join([b"-%d\t0\t\n" % number for number in range(1, 20_000)])
    _flood(attacker, query(f"COPY {attacker.table} FROM STDIN") + framed(b"d", rows))
