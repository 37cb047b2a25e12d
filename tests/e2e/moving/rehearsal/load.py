"""Runs the shop's clients, and reads their ledgers."""

from __future__ import annotations

import select
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from tests.e2e.moving.rehearsal.testbed import CLIENTS, Testbed
from tests.e2e.moving.shop.ledger import Entry, Signal
from tests.support.cluster import ROOT
from tests.support.waiting import TIMEOUT_S


class Load:
    """The clients, which run during a `with` block. Each rests for `pause_s` after it has tried both sides."""

    def __init__(self, testbed: Testbed, pause_s: float) -> None:
        self._testbed = testbed
        self._pause_s = pause_s
        self._processes: list[subprocess.Popen[bytes]] = []
        self._read_bytes: dict[Path, int] = {}  # by ledger
        self._entries: list[Entry] = []

    def __enter__(self) -> Load:
        for number in range(1, CLIENTS + 1):
            ledger = self._testbed.directory / f"ledger-{number}.jsonl"
            ledger.touch()
            self._read_bytes[ledger] = 0
            command = self._testbed.shop_command("client", str(number), str(ledger), str(self._pause_s))
            environment = self._testbed.shop_environment()
            pipe = subprocess.PIPE
            self._processes.append(
                subprocess.Popen(command, bufsize=0, cwd=ROOT, env=environment, stdin=pipe, stdout=pipe)
            )
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                for process in self._processes:
                    process.communicate(timeout=TIMEOUT_S)
                    assert process.returncode == 0, "a client has failed"
        finally:
            for process in self._processes:
                process.kill()
                process.wait()

    def entries(self) -> list[Entry]:
        """Returns all attempts so far. Those of one client are in their order."""
        assert not any(process.poll() for process in self._processes), "a client has failed"
        for ledger, position in self._read_bytes.items():
            with ledger.open("rb") as file:
                file.seek(position)
                lines, newline, _ = file.read().rpartition(b"\n")  # a client may be writing the last line
            self._read_bytes[ledger] += len(lines + newline)
            self._entries += [msgspec.json.decode(line, type=Entry) for line in lines.splitlines()]
        return self._entries

    def try_store_too(self) -> None:
        self._send(Signal.TRY_STORE, self._processes)

    @contextmanager
    def paused(self, clients: int = CLIENTS) -> Iterator[None]:
        """None of the first `clients` has an open transaction during the block."""
        self._send(Signal.PAUSE, self._processes[:clients])
        yield
        self._send(Signal.RESUME, self._processes[:clients])

    def _send(self, signal: Signal, processes: list[subprocess.Popen[bytes]]) -> None:
        for process in processes:
            process.stdin.write(signal.value)
        for process in processes:
            assert select.select([process.stdout], [], [], self._testbed.timeout_s)[0], "a client's transaction hangs"
            assert process.stdout.read(1) == signal.value, "a client has failed"
