"""Measures the CPU cost of one call in the Python client.

    python -m benchmarks.client [--threads 1,16,64] [--seconds 5]

A fake node in another process answers at once, so only the client is measured: its pool, frames, system calls and
thread switches. For each number of threads or asyncio tasks, the command prints microseconds of CPU time (user and
system) per call, and calls per second.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection as Pipe
from typing import Any

from tests.support.certificates import SECRET, SECRETS
from txstore.client import Cluster
from txstore.protocol.codec import Codec
from txstore.protocol.credentials import Bundle, CredentialRole
from txstore.protocol.frames import MAX_CLIENT_BYTES, WIRE_VERSION, FrameDecoder, encode_frame
from txstore.protocol.handshake import Introduction
from txstore.protocol.messages import AttemptStarted, ExecuteResponse, FromClient, StatusRequest, StatusResponse
from txstore.protocol.requests import Reply, Request, Result, Statement, TxnState

TXN = "t" + "a" * 40
REQUEST = Request([Statement("UPDATE a SET b = b - $1 WHERE id = $2", [1, 2], 1) for _ in range(2)], 10_000)


class FakeNode(asyncio.Protocol):
    """Answers every call with AttemptStarted and ExecuteResponse in two writes, as a node does."""

    codec: Codec[FromClient] = Codec(FromClient)

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.decoder = FrameDecoder(MAX_CLIENT_BYTES)
        self._send(Introduction(WIRE_VERSION, 1))

    def data_received(self, data: bytes) -> None:
        for body in self.decoder.feed(data):
            message = self.codec.decode(body)
            if isinstance(message, StatusRequest):
                self._send(StatusResponse(message.request_id, {}))
                continue
            self._send(AttemptStarted(message.request_id, TXN))
            asyncio.get_running_loop().call_soon(
                self._send,
                ExecuteResponse(
                    message.request_id, Reply(TXN, TxnState.COMMITTED, 77, 1, ["s1", "s2"], [Result(row_count=1)] * 2)
                ),
            )

    def _send(self, message: Any) -> None:
        self.transport.write(encode_frame(self.codec.encode(message)))


def serve(pipe: Pipe, secret: bytes) -> None:
    """Runs the fake node, which sends its port through the pipe and serves until it is terminated."""
    import uvloop

    async def run() -> None:
        server = await asyncio.get_running_loop().create_server(FakeNode, "127.0.0.1", 0, ssl=Bundle(secret).accepting)
        pipe.send(server.sockets[0].getsockname()[1])
        await asyncio.Event().wait()

    uvloop.run(run())


def run_threads(addresses: str, threads: int, seconds: float) -> tuple[int, float]:
    """Returns (calls, CPU seconds) for threads that share one client."""
    with Cluster.connect(addresses, secret=SECRET) as cluster:
        counts = [0] * threads
        stop = threading.Event()

        def work(index: int) -> None:
            while not stop.is_set():
                cluster.submit(REQUEST)
                counts[index] += 1

        workers = [threading.Thread(target=work, args=(index,)) for index in range(threads)]
        for worker in workers:
            worker.start()
        time.sleep(0.5)
        calls = sum(counts)
        cpu = time.process_time()
        time.sleep(seconds)
        calls = sum(counts) - calls
        cpu = time.process_time() - cpu
        stop.set()
        for worker in workers:
            worker.join()
        return calls, cpu


def run_asyncio(addresses: str, tasks: int, seconds: float) -> tuple[int, float]:
    """Returns (calls, CPU seconds) for tasks on one event loop."""
    from txstore.client import aio

    async def run() -> tuple[int, float]:
        async with aio.AsyncCluster.connect(addresses, secret=SECRET) as cluster:
            count = 0
            is_stopped = False

            async def work() -> None:
                nonlocal count
                while not is_stopped:
                    await cluster.submit(REQUEST)
                    count += 1

            async with asyncio.TaskGroup() as group:
                for _ in range(tasks):
                    group.create_task(work())
                await asyncio.sleep(0.5)
                calls = count
                cpu = time.process_time()
                await asyncio.sleep(seconds)
                calls = count - calls
                cpu = time.process_time() - cpu
                is_stopped = True
            return calls, cpu

    return asyncio.run(run())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", default="1,16,64")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--form", choices=["blocking", "awaited", "both"], default="both")
    options = parser.parse_args()
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    node = context.Process(target=serve, args=(theirs, SECRETS[CredentialRole.NODE]), daemon=True)
    node.start()
    addresses = f"127.0.0.1:{ours.recv()}"
    runners: dict[str, Callable[[str, int, float], tuple[int, float]]] = {
        "blocking": run_threads,
        "awaited": run_asyncio,
    }
    for name, form in runners.items():
        for concurrency in map(int, options.threads.split(",")):
            if options.form in (name, "both"):
                calls, cpu = form(addresses, concurrency, options.seconds)
                cost = cpu / calls * 1e6
                rate = calls / options.seconds
                print(f"{name:9} {concurrency:4}: {cost:6.1f} us CPU a call, {rate:7.0f} calls/s")
    node.terminate()


if __name__ == "__main__":
    main()
