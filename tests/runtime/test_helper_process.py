"""A helper whose node has gone ends quietly, also in the middle of a task."""

from __future__ import annotations

import socket
import subprocess
import sys

from nodes.postgres.work import WarmUp
from nodes.workers.tasks import Task, task_frame
from tests.support.cluster import ROOT
from tests.support.waiting import TIMEOUT_S

HELPER = "import socket; from nodes.workers.process import serve; serve(socket.socket(fileno=0))"


def test_a_closed_socket_is_not_reported_as_a_bug_of_the_task() -> None:
    node, channel = socket.socketpair()
    with node, channel:
        helper = subprocess.Popen([sys.executable, "-c", HELPER], cwd=ROOT, stdin=channel, stderr=subprocess.PIPE)
        channel.close()
        assert node.recv(100), "the helper is ready"
        node.shutdown(socket.SHUT_RD)
        node.sendall(task_frame(Task("", WarmUp())))
        assert (helper.communicate(timeout=TIMEOUT_S)[1], helper.returncode) == (b"", 0)
