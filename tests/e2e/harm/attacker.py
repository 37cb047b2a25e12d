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
PATIENCE_S = 1.0  # after that an attacker hangs up


@dataclass(frozen=True)
class Orders:
    """`web` and `nodes` are ports. Lanes run in parallel, and the attacks in a lane run in turn. `starts_at` is a time
    of the monotonic clock, which all processes on a machine share."""

    number: int
    rights: str
    token: str
    web: int
    nodes: list[int]
    lanes: list[list[str]]
    starts_at: float
    seconds: float


class Attacker:
    """Each thread (hand) of an attacker has a persistent connection, held connections, and a tally of answers."""

    def __init__(self, orders: Orders) -> None:
        self.orders = orders
        self.source = f"127.0.1.{orders.number + 1}"
        self.table = f"mine{orders.number}"  # only writers have such a table
        self.random = Random(orders.number)
        self.told: Counter[str] = Counter()
        self.is_waiting = False  # for the answer to a request
        self.held: list[socket.socket] = []
        self._connection: http.client.HTTPConnection | None = None

    # -- whole requests

    def ask(self, method: str, path: str, body: Any = None, patience: float = PATIENCE_S, **headers: str) -> Any:
        """Sends a request and hangs up after `patience` seconds. Returns the JSON or text, None without an answer."""
        if self._connection is None:
            self._connection = http.client.HTTPConnection(HOST, self.orders.web, patience, (self.source, 0))
        connection, self.is_waiting = self._connection, True
        sent = {"Content-Type": "application/json", **{name.replace("_", "-"): at for name, at in headers.items()}}
        if self.orders.token:
            sent.setdefault("Authorization", f"Bearer {self.orders.token}")
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        try:
            if connection.sock is not None:
                connection.sock.settimeout(patience)
            # A server that refuses a body may answer and close before all of it is sent.
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                connection.request(method, path, data, sent)
            response = connection.getresponse()
            return self._note(response.status, response.read())
        except TimeoutError:
            self._hang_up("hung up")
        except (OSError, http.client.HTTPException) as error:
            self._hang_up(type(error).__name__)
        finally:
            self.is_waiting = False
        return None

    def _note(self, status: int, text: bytes) -> Any:
        try:
            answer = json.loads(text)
        except ValueError:
            answer = text
        code = answer.get("code", "") if status >= 400 and isinstance(answer, dict) else ""
        self.told[f"{status} {code}".strip()] += 1
        return answer

    def _hang_up(self, why: str) -> None:
        self.told[why] += 1
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def transact(self, *statements: str | tuple[str, list[Any]], patience: float = PATIENCE_S, **fields: Any) -> Any:
        """Sends all these statements in one request."""
        return self.ask("POST", TRANSACTIONS, {"statements": listed(statements), **fields}, patience)

    def begin(self, **fields: Any) -> str:
        """Begins an interactive transaction and returns its path, or "" if that fails."""
        answer = self.ask("POST", TRANSACTIONS, {"mode": "interactive", **fields})
        return f"{TRANSACTIONS}/{answer['id']}" if isinstance(answer, dict) and answer.get("state") == "active" else ""

    def within(self, path: str, *statements: str | tuple[str, list[Any]], patience: float = PATIENCE_S) -> Any:
        """Runs statements in an interactive transaction."""
        return self.ask("POST", f"{path}/statements", {"statements": listed(statements)}, patience)

    # -- connections that are held

    def hold(self, port: int, first: bytes, most: int, drip: bytes = b"") -> None:
        """Opens and holds one more connection, and sends `first`. Once it has `most`, it sends `drip` on each."""
        if len(self.held) < most:
            self._open(port, first)
        else:
            time.sleep(0.2)
        for each in list(self.held):
            if not self._is_open(each, drip if len(self.held) >= most else b""):
                self.held.remove(each)
                each.close()

    def _open(self, port: int, first: bytes) -> None:
        try:
            opened = socket.create_connection((HOST, port), PATIENCE_S, (self.source, 0))
        except OSError as error:
            self.told[f"no connection: {type(error).__name__}"] += 1
            return
        self.held.append(opened)
        self.told[HELD] += 1
        with contextlib.suppress(OSError):
            opened.sendall(first)
        opened.setblocking(False)

    def _is_open(self, held: socket.socket, drip: bytes) -> bool:
        """Records the server's reaction. A connection that got an answer also counts as closed."""
        try:
            if drip:
                held.send(drip)
            answer = held.recv(1 << 10)
        except BlockingIOError:
            return True
        except OSError:
            answer = b""
        status = answer[9:12].decode(errors="replace") if answer.startswith(b"HTTP/1.") else ""
        self.told[HELD] -= 1
        self.told[f"{status} to the half" if status else "answered" if answer else "closed by the server"] += 1
        return False

    def hold_unread(self, request: bytes, most: int) -> None:
        """Sends a whole request and does not read its answer; with `most` such connections the oldest is closed."""
        with socket.socket() as fresh, contextlib.suppress(OSError):
            fresh.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            fresh.settimeout(PATIENCE_S)
            fresh.bind((self.source, 0))
            fresh.connect((HOST, self.orders.web))
            fresh.sendall(request)
            self.held.append(socket.socket(fileno=fresh.detach()))
        self.told["asked, not read"] += 1
        if len(self.held) > most:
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


def listed(statements: tuple[str | tuple[str, list[Any]], ...]) -> list[dict[str, Any]]:
    """Converts statements to their JSON form."""
    pairs = (each if isinstance(each, tuple) else (each, []) for each in statements)
    return [{"sql": sql, "params": params} if params else {"sql": sql} for sql, params in pairs]
