"""Runs the fork server of the worker processes. The node starts it before it has threads or open files.

A fork shares the node's imported modules, so a worker starts in 3 ms and needs a few MB. (A fresh process needs 300 ms
of CPU time and 40 MB.) So the node can kill a worker in the middle of any statement, and get a new one at once.

The node sends a socket, and the fork server forks a child that serves it. When the node's connection closes, the fork
server kills its own process group, so no worker outlives the node. See docs/architecture/sql.md#worker-processes.

It also forks the *supervisor*, the process that keeps the embedded PostgreSQL running, and replaces it if it is killed.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import socket
import traceback
from contextlib import suppress

from nodes.constants import Constants
from nodes.postgres.client.temp_files import space
from nodes.postgres.server.process import PostgresServer
from nodes.resources import set_batch_scheduling
from nodes.workers.process import serve

RESTART_DELAY_S = 0.1  # the pause before a new supervisor starts
CLOSE_TIMEOUT_MS = 60_000  # only against a hang; PostgreSQL alone gives its processes five seconds to end
# These are the names of the processes.
FORK_SERVER_NAME = "txstore-forksrv"
WORKER_NAME = "txstore-worker"
SUPERVISOR_NAME = "txstore-pgctl"


class ForkServer:
    """The node's handle on the fork server process, which the constructor starts.

    It must be created while the process has only one thread. Raises OSError if PostgreSQL is missing.
    """

    def __init__(self, constants: Constants) -> None:
        server = PostgresServer()
        space.root = server.socket_dir
        space.constants = constants
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # The fork server and its children inherit `write_fd`, so the pipe ends when the last of them has exited.
        self._exit_pipe, write_fd = os.pipe()
        gc.freeze()  # a garbage collection in a child would write to every shared page
        self.pid = os.fork()
        if self.pid == 0:
            ours.close()
            _run(theirs, server)
        theirs.close()
        os.close(write_fd)
        gc.unfreeze()
        self._socket = ours

    def fork_worker(self) -> socket.socket:
        """Returns a socket to a new worker, whose first message is WorkerReady. Raises OSError."""
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self._socket, [b"fork"], [theirs.fileno()])
        return ours

    def has_ended(self) -> bool:
        """Returns whether the process has ended. It stays a zombie, so that its pid is not reused."""
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def close(self) -> None:
        """Ends the workers and PostgreSQL, and waits for that, so that a node that stops leaves nothing behind."""
        with suppress(ProcessLookupError):  # the fork server cannot do this itself if it hangs or has ended
            os.killpg(self.pid, signal.SIGKILL)
        self._socket.close()
        ended = select.poll()
        ended.register(self._exit_pipe)
        ended.poll(CLOSE_TIMEOUT_MS)


def _run(channel: socket.socket, server: PostgresServer) -> None:
    """Runs the fork server process, and never returns."""
    os.setpgrp()  # the workers join this group, so that one signal kills them all
    set_batch_scheduling(True)
    set_process_name(FORK_SERVER_NAME)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for a worker's exit status
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, signal.SIG_IGN)  # these are meant for the node, whose exit ends this process
    supervisor_socket = _fork_postgres_supervisor(channel, server)
    while True:
        if channel not in select.select([channel, supervisor_socket], [], [])[0]:  # the supervisor was killed
            supervisor_socket.close()
            select.select([channel], [], [], RESTART_DELAY_S)
            supervisor_socket = _fork_postgres_supervisor(channel, server)
            continue
        request, descriptors, _, _ = socket.recv_fds(channel, 16, 1)
        if not request:  # the node has closed the channel, or has died
            os.killpg(0, signal.SIGKILL)
        if os.fork() == 0:
            channel.close()
            supervisor_socket.close()
            set_process_name(WORKER_NAME)
            gc.enable()
            try:
                serve(socket.socket(fileno=descriptors[0]))
            except OSError:
                os._exit(0)  # the node has closed the socket
            except BaseException:
                traceback.print_exc()
            os._exit(1)
        os.close(descriptors[0])


def _fork_postgres_supervisor(channel: socket.socket, server: PostgresServer) -> socket.socket:
    """Starts the process that keeps the embedded PostgreSQL running, until the returned socket is closed."""
    watched, supervisor_socket = socket.socketpair()
    if os.fork() == 0:
        channel.close()
        supervisor_socket.close()
        os.setpgrp()  # it must survive when the fork server kills its group, so that it can still stop PostgreSQL
        set_process_name(SUPERVISOR_NAME)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        try:
            server.supervise(watched.fileno())
        except BaseException:
            traceback.print_exc()
        os._exit(0)
    watched.close()
    return supervisor_socket


def set_process_name(name: str) -> None:
    """Sets the name that `top` and `ps -o comm` show. The command line stays the node's."""
    with suppress(OSError), open("/proc/self/comm", "w") as file:
        file.write(name)
