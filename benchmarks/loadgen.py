"""Runs the clients of a measurement, split between two processes.

Each subject's module has `connect(arguments, clients, rows, process)`, which returns the clients of one process. A
client has `close()`, and either `transfer()` or its own loop `work(recorder)`.

Clients transfer continuously between `go` and `pause`. A transfer counts for the window in which it ends. Clients also
run before and after the window, so that the load is constant throughout.
"""

from __future__ import annotations

import multiprocessing
import threading
import time
from collections.abc import Callable
from importlib import import_module
from multiprocessing.connection import Connection
from types import TracebackType
from typing import Any, NamedTuple

PROCESSES = 2
WARM_UP_S = 1.0
TIMEOUT_S = 60.0


class Measurement(NamedTuple):
    """`client_cpu` is the number of cores that the clients used. `most_attempts` is the maximum for one transfer, or 0
    if the clients do not count attempts."""

    clients: int
    seconds: float
    transfers: int
    failures: dict[str, int]
    p50_ms: float
    p99_ms: float
    client_cpu: float
    most_attempts: int

    @property
    def per_second(self) -> float:
        return self.transfers / self.seconds


class LoadRecorder:
    """Records (end, duration) for each transfer of one process, and (end, kind) for each failure."""

    def __init__(self) -> None:
        self.done: list[tuple[float, float]] = []
        self.failures: list[tuple[float, str]] = []
        self._running = threading.Event()
        self._paused = threading.Semaphore(0)
        self._is_stopped = False

    @property
    def is_running(self) -> bool:
        """Returns whether a busy client may begin more transfers."""
        return self._running.is_set() and not self._is_stopped

    def wait_until_running(self) -> bool:
        """Blocks an idle client thread during a pause. Returns False when the measurement is over."""
        if not self._running.is_set():
            self._paused.release()
            self._running.wait()
        return not self._is_stopped

    def go(self, is_stopped: bool = False) -> None:
        self._is_stopped = is_stopped
        self._running.set()

    def pause(self, threads: int) -> None:
        """Returns when all threads have finished their current transfers."""
        self._running.clear()
        self.wait(threads)

    def wait(self, threads: int) -> None:
        """Waits until all threads are idle."""
        for _ in range(threads):
            if not self._paused.acquire(timeout=TIMEOUT_S):
                raise TimeoutError(f"a client did not end its transfer within {TIMEOUT_S:.0f} s")

    def work(self, transfer: Callable[[], None]) -> None:
        while self.wait_until_running():
            started = time.monotonic()
            try:
                transfer()
            except Exception as error:  # any failure is counted, and the client continues
                self.failures.append((time.monotonic(), type(error).__name__))
                continue
            ended = time.monotonic()
            self.done.append((ended, ended - started))


class LoadGenerator:
    """Connects `count` clients with a subject's `arguments()`. They are idle until `go`."""

    def __init__(self, arguments: dict[str, Any], count: int, rows: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipes: list[Connection] = []
        self._processes = []
        for number in range(min(PROCESSES, count)):
            share = count // PROCESSES + (number < count % PROCESSES)
            ours, theirs = context.Pipe()
            process = context.Process(target=_process, args=(arguments, share, rows, number, theirs), daemon=True)
            process.start()
            self._pipes.append(ours)
            self._processes.append(process)
        self._responses()

    def __enter__(self) -> LoadGenerator:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        for process in self._processes:
            if error is None:
                process.join(TIMEOUT_S)
            process.kill()
            process.join()

    def go(self) -> float:
        """Starts all clients and returns the time."""
        self._broadcast("go")
        return time.monotonic()

    def pause(self) -> float:
        """Waits until all clients are idle, and returns the time at which the pause began."""
        now = time.monotonic()
        self._broadcast("pause")
        return now

    def cpu_s(self) -> float:
        """Returns the CPU seconds that the client processes have used so far."""
        return sum(self._broadcast("cpu"))

    def end(self) -> LoadResults:
        """Stops the clients and returns their combined results."""
        return LoadResults(self._broadcast("end"))

    def _broadcast(self, command: str) -> list[Any]:
        for pipe in self._pipes:
            pipe.send(command)
        return self._responses()

    def _responses(self) -> list[Any]:
        for pipe in self._pipes:
            if not pipe.poll(TIMEOUT_S):
                raise TimeoutError(f"a client process said nothing for {TIMEOUT_S:.0f} s")
        return [pipe.recv() for pipe in self._pipes]


class LoadResults:
    """Combines the results of all processes."""

    def __init__(self, results: list[tuple[list[tuple[float, float]], list[tuple[float, str]], int]]) -> None:
        self._done = [each for done, _, _ in results for each in done]
        self._failures = [each for _, failures, _ in results for each in failures]
        self.most_attempts = max(attempts for _, _, attempts in results)

    def latencies(self, start: float, end: float) -> list[float]:
        """Returns the sorted durations, in seconds, of the transfers that ended in this window."""
        return sorted(latency for ended, latency in self._done if start <= ended < end)

    def failures(self, start: float, end: float) -> dict[str, int]:
        """Counts the failures in this window by kind."""
        found: dict[str, int] = {}
        for at, kind in self._failures:
            if start <= at < end:
                found[kind] = found.get(kind, 0) + 1
        return found


def measure(arguments: dict[str, Any], count: int, rows: int, seconds: float) -> Measurement:
    """Runs `count` clients against a subject for `seconds`, after a warm-up."""
    with LoadGenerator(arguments, count, rows) as clients:
        clients.go()
        time.sleep(WARM_UP_S)
        cpu = clients.cpu_s()
        start = time.monotonic()
        time.sleep(seconds)
        end = time.monotonic()
        cpu = clients.cpu_s() - cpu
        results = clients.end()
    latencies = results.latencies(start, end)
    p50, p99 = (round(latencies[int(len(latencies) * share)] * 1000, 2) if latencies else 0.0 for share in (0.5, 0.99))
    failures = results.failures(start, end)
    return Measurement(
        clients=count,
        seconds=end - start,
        transfers=len(latencies),
        failures=failures,
        p50_ms=p50,
        p99_ms=p99,
        client_cpu=round(cpu / (end - start), 2),
        most_attempts=results.most_attempts,
    )


def _process(arguments: dict[str, Any], clients: int, rows: int, number: int, pipe: Connection) -> None:
    """Runs one client process, which connects, follows commands from the pipe, and sends back its results."""
    subject = import_module(f"benchmarks.{arguments['module']}")
    connected = subject.connect(arguments, clients, rows, f"{number}-{time.time_ns()}")
    recorder = LoadRecorder()
    threads = [_client_thread(each, recorder) for each in connected]
    for thread in threads:
        thread.start()
    recorder.wait(len(threads))
    pipe.send("connected")
    while (command := pipe.recv()) != "end":
        if command == "go":
            recorder.go()
        elif command == "pause":
            recorder.pause(len(threads))
        pipe.send(time.process_time())
    recorder.go(is_stopped=True)
    for thread in threads:
        thread.join(TIMEOUT_S)
    pipe.send((recorder.done, recorder.failures, max(getattr(each, "most_attempts", 0) for each in connected)))
    for each in connected:
        each.close()


def _client_thread(client: Any, recorder: LoadRecorder) -> threading.Thread:
    if hasattr(client, "work"):
        return threading.Thread(target=client.work, args=(recorder,), daemon=True)
    return threading.Thread(target=recorder.work, args=(client.transfer,), daemon=True)
