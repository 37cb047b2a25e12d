"""A worker whose node has gone ends quietly, also in the middle of a task."""

from __future__ import annotations

import socket
import subprocess
import sys

from nodes.postgres.worker import WarmUp
from nodes.workers.tasks import WorkerTask, task_frame
from tests.support.cluster import ROOT
from tests.support.waiting import TIMEOUT_S

WORKER = "import socket; from nodes.workers.process import serve; serve(socket.socket(fileno=0))"


def test_a_closed_socket_is_not_reported_as_a_bug_of_the_task() -> None:
    node, channel = socket.socketpair()
    with node, channel:
        worker = subprocess.Popen([sys.executable, "-c", WORKER], cwd=ROOT, stdin=channel, stderr=subprocess.PIPE)
        channel.close()
        assert node.recv(100), "the worker is ready"
        node.shutdown(socket.SHUT_RD)
        node.sendall(task_frame(WorkerTask("", WarmUp())))
        assert (worker.communicate(timeout=TIMEOUT_S)[1], worker.returncode) == (b"", 0)
