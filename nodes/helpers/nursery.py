"""The nursery is a fork server for helper processes. The node starts it before it has threads or open files.

A fork shares the node's imported modules, so a helper starts in 3 ms and needs a few MB. (A fresh process needs 300 ms
of CPU time and 40 MB.) So the node can kill a helper in the middle of any statement, and get a new one at once.

The node sends a socket, and the nursery forks a child that serves it. When the node's connection to the nursery closes,
the nursery kills its own process group, so no helper outlives the node. See decision 011.
"""

from __future__ import annotations

import gc
import os
import signal
import socket
import traceback
from contextlib import suppress

from nodes.helpers.process import serve

NICENESS = 16  # adds up to 19 with the node's own 3, so heartbeats and short requests go first


class Nursery:
    """It must be created while the process has only one thread."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        gc.freeze()  # a collection would write to every shared page
        if os.fork() == 0:
            ours.close()
            _run(theirs)
        theirs.close()
        gc.unfreeze()
        self._socket = ours

    def fork_helper(self) -> socket.socket:
        """Returns a socket to a new helper, whose first message is Ready. Raises OSError if the nursery is gone."""
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self._socket, [b"fork"], [theirs.fileno()])
        return ours

    def close(self) -> None:
        self._socket.close()


def _run(channel: socket.socket) -> None:
    """Runs the nursery process, and never returns."""
    os.setpgrp()
    name_process("txstore-nursery")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for a helper's exit status
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # these are meant for the node, whose exit ends this process
    while True:
        request, descriptors, _, _ = socket.recv_fds(channel, 16, 1)
        if not request:
            os.killpg(0, signal.SIGKILL)
        if os.fork() == 0:
            channel.close()
            name_process("txstore-helper")
            os.nice(NICENESS)
            gc.enable()
            try:
                serve(socket.socket(fileno=descriptors[0]))
            except OSError:
                os._exit(0)  # the node has closed the socket
            except BaseException:
                traceback.print_exc()
            os._exit(1)
        os.close(descriptors[0])


def name_process(name: str) -> None:
    """Sets the name that `top` and `ps -o comm` show. The command line stays the node's."""
    with suppress(OSError), open("/proc/self/comm", "w") as file:
        file.write(name)
