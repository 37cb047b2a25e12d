"""The nursery is a fork server for helper processes. The node starts it before it has threads or open files.

A fork shares the node's imported modules, so a helper starts in 3 ms and needs a few MB. (A fresh process needs 300 ms
of CPU time and 40 MB.) So the node can kill a helper in the middle of any statement, and get a new one at once.

The node sends a socket, and the nursery forks a child that serves it. When the node's connection to the nursery closes,
the nursery kills its own process group, so no helper outlives the node. See decision 011.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import socket
import traceback
from contextlib import suppress

from nodes.postgres.server import Server
from nodes.postgres.work import process
from nodes.workers.priority import NICENESS
from nodes.workers.process import serve

AGAIN_S = 0.1  # the pause before a new keeper starts
CLOSE_MS = 2_000


class Nursery:
    """It must be created while the process has only one thread. Raises OSError if PostgreSQL is missing."""

    def __init__(self) -> None:
        server = Server()
        process.home = server.home
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._all_ended, held = os.pipe()  # the nursery and its children hold this end for as long as they run
        gc.freeze()  # a collection would write to every shared page
        if os.fork() == 0:
            ours.close()
            _run(theirs, server)
        theirs.close()
        os.close(held)
        gc.unfreeze()
        self._socket = ours

    def fork_helper(self) -> socket.socket:
        """Returns a socket to a new helper, whose first message is Ready. Raises OSError if the nursery is gone."""
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self._socket, [b"fork"], [theirs.fileno()])
        return ours

    def close(self) -> None:
        """Ends the helpers and PostgreSQL, and waits for that, so that a node that stops leaves nothing behind."""
        self._socket.close()
        ended = select.poll()
        ended.register(self._all_ended)
        ended.poll(CLOSE_MS)


def _run(channel: socket.socket, server: Server) -> None:
    """Runs the nursery process, and never returns."""
    os.setpgrp()
    os.nice(NICENESS)
    name_process("txstore-nursery")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for a helper's exit status
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # these are meant for the node, whose exit ends this process
    lifeline = _fork_keeper(channel, server)
    while True:
        if channel not in select.select([channel, lifeline], [], [])[0]:  # the keeper was killed
            lifeline.close()
            select.select([channel], [], [], AGAIN_S)
            lifeline = _fork_keeper(channel, server)
            continue
        request, descriptors, _, _ = socket.recv_fds(channel, 16, 1)
        if not request:
            os.killpg(0, signal.SIGKILL)
        if os.fork() == 0:
            channel.close()
            lifeline.close()
            name_process("txstore-helper")
            gc.enable()
            try:
                serve(socket.socket(fileno=descriptors[0]))
            except OSError:
                os._exit(0)  # the node has closed the socket
            except BaseException:
                traceback.print_exc()
            os._exit(1)
        os.close(descriptors[0])


def _fork_keeper(channel: socket.socket, server: Server) -> socket.socket:
    """Starts the process that keeps the private PostgreSQL running, until the returned socket is closed."""
    watched, lifeline = socket.socketpair()
    if os.fork() == 0:
        channel.close()
        lifeline.close()
        os.setpgrp()  # it cleans up after the nursery
        name_process("txstore-keeper")
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        try:
            server.keep(watched.fileno())
        except BaseException:
            traceback.print_exc()
        os._exit(0)
    watched.close()
    return lifeline


def name_process(name: str) -> None:
    """Sets the name that `top` and `ps -o comm` show. The command line stays the node's."""
    with suppress(OSError), open("/proc/self/comm", "w") as file:
        file.write(name)
