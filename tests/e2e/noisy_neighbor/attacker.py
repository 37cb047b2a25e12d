"""Gives attacks their tools: requests with short timeouts, held connections, and a tally of the answers.

Attackers connect only to 127.0.0.1. Each uses its own source address (127.0.1.N), like callers on different machines.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import time
from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Any

HOST = "127.0.0.1"
TRANSACTIONS = "/api/v1/transactions"
HELD = "held open"  # a connection counts either as held or under the server's reaction
DEFAULT_TIMEOUT_S = 1.0  # after that an attacker hangs up


@dataclass(frozen=True)
class AttackPlan:
    """`web`, `sql` and `nodes` are ports. Sequences run in parallel, and the attacks in a sequence run in turn.
    `starts_at` is a time of the monotonic clock, which all processes on a machine share."""

    number: int
    role: str
    token: str
    web: int
    sql: int
    nodes: list[int]
    sequences: list[list[str]]
    starts_at: float
    seconds: float


class Attacker:
    """Each thread of an attacker has a persistent connection, held connections, and a tally of answers."""

    def __init__(self, plan: AttackPlan) -> None:
        self.plan = plan
        self.source = f"127.0.1.{plan.number + 1}"
        self.table = f"mine{plan.number}"  # only writers have such a table
        self.random = Random(plan.number)
        self.responses: Counter[str] = Counter()
        self.is_waiting = False  # for the answer to a request
        self.held: list[socket.socket] = []
        self._connection: http.client.HTTPConnection | None = None

    # -- whole requests

    def request(
        self, method: str, path: str, body: Any = None, timeout: float = DEFAULT_TIMEOUT_S, **headers: str
    ) -> Any:
        """Sends a request and hangs up after `timeout` seconds. Returns the JSON or text, None without an answer."""
        if self._connection is None:
            self._connection = http.client.HTTPConnection(HOST, self.plan.web, timeout, (self.source, 0))
        connection = self._connection
        self.is_waiting = True
        sent = {"Content-Type": "application/json", **{name.replace("_", "-"): at for name, at in headers.items()}}
        if self.plan.token:
            sent.setdefault("Authorization", f"Bearer {self.plan.token}")
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        try:
            if connection.sock is not None:
                connection.sock.settimeout(timeout)
            # A server that refuses a body may answer and close before all of it is sent.
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                connection.request(method, path, data, sent)
            response = connection.getresponse()
            return self._record(response.status, response.read())
        except TimeoutError:
            self._disconnect("hung up")
        except (OSError, http.client.HTTPException) as error:
            self._disconnect(type(error).__name__)
        finally:
            self.is_waiting = False
        return None

    def _record(self, status: int, text: bytes) -> Any:
        try:
            response = json.loads(text)
        except ValueError:
            response = text
        code = response.get("code", "") if status >= 400 and isinstance(response, dict) else ""
        self.responses[f"{status} {code}".strip()] += 1
        return response

    def _disconnect(self, reason: str) -> None:
        self.responses[reason] += 1
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def transact(
        self, *statements: str | tuple[str, list[Any]], timeout: float = DEFAULT_TIMEOUT_S, **fields: Any
    ) -> Any:
        """Sends all these statements in one request."""
        return self.request("POST", TRANSACTIONS, {"statements": to_json(statements), **fields}, timeout)

    def begin(self, **fields: Any) -> str:
        """Begins an interactive transaction and returns its path, or "" if that fails."""
        response = self.request("POST", TRANSACTIONS, {"mode": "interactive", **fields})
        return (
            f"{TRANSACTIONS}/{response['id']}"
            if isinstance(response, dict) and response.get("state") == "active"
            else ""
        )

    def execute_in(
        self, path: str, *statements: str | tuple[str, list[Any]], timeout: float = DEFAULT_TIMEOUT_S
    ) -> Any:
        """Runs statements in an interactive transaction."""
        return self.request("POST", f"{path}/statements", {"statements": to_json(statements)}, timeout)

    # -- connections that are held

    def hold(self, port: int, initial: bytes, limit: int, drip: bytes = b"") -> None:
        """Opens and holds one more connection, and sends `initial`. Once it has `limit`, it sends `drip` on each."""
        if len(self.held) < limit:
            self._open(port, initial)
        else:
            time.sleep(0.2)
        for each in list(self.held):
            if not self._is_open(each, drip if len(self.held) >= limit else b""):
                self.held.remove(each)
                each.close()

    def _open(self, port: int, initial: bytes) -> None:
        try:
            opened = socket.create_connection((HOST, port), DEFAULT_TIMEOUT_S, (self.source, 0))
        except OSError as error:
            self.responses[f"no connection: {type(error).__name__}"] += 1
            return
        self.held.append(opened)
        self.responses[HELD] += 1
        with contextlib.suppress(OSError):
            opened.sendall(initial)
        opened.setblocking(False)

    def _is_open(self, held: socket.socket, drip: bytes) -> bool:
        """Records the server's reaction. A connection that got an answer also counts as closed."""
        try:
            if drip:
                held.send(drip)
            response = held.recv(1 << 10)
        except BlockingIOError:
            return True
        except OSError:
            response = b""
        status = response[9:12].decode(errors="replace") if response.startswith(b"HTTP/1.") else ""
        self.responses[HELD] -= 1
        self.responses[f"{status} to the half" if status else "answered" if response else "closed by the server"] += 1
        return False

    def hold_unread(self, request: bytes, limit: int) -> None:
        """Sends a whole request and does not read its answer; with `limit` such connections the oldest is closed."""
        with socket.socket() as sock, contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            sock.settimeout(DEFAULT_TIMEOUT_S)
            sock.bind((self.source, 0))
            sock.connect((HOST, self.plan.web))
            sock.sendall(request)
            self.held.append(socket.socket(fileno=sock.detach()))
        self.responses["asked, not read"] += 1
        if len(self.held) > limit:
            time.sleep(0.2)
            self.held.pop(0).close()

    def close_connections(self) -> None:
        """Closes all connections abruptly."""
        for held in self.held:
            held.close()
        self.held.clear()
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def to_json(statements: tuple[str | tuple[str, list[Any]], ...]) -> list[dict[str, Any]]:
    """Converts statements to their JSON form."""
    pairs = (each if isinstance(each, tuple) else (each, []) for each in statements)
    return [{"sql": sql, "params": params} if params else {"sql": sql} for sql, params in pairs]
