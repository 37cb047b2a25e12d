"""The client starts no thread from a daemon thread while the program ends, because that can crash Python."""

from __future__ import annotations

import subprocess
import sys

from tests.support.cluster import ROOT

DIALS_AT_EXIT = """
import atexit, socket, threading

is_exiting = threading.Event()
atexit.register(lambda: (is_exiting.set(), daemon.join()))  # this runs after the client's handler
from txstore.client.threads import BlockingEnvironment, run

# A minimal system does not even know the name localhost.
real_lookup = socket.getaddrinfo
def look_up(host, *arguments, **options):
    return real_lookup("127.0.0.1", *arguments, **options)
socket.getaddrinfo = look_up

def dial():
    is_exiting.wait()
    with socket.create_server(("127.0.0.1", 0)) as server:
        run(BlockingEnvironment().dial(("node.test", server.getsockname()[1]), 120)).close()
    print("connected")

daemon = threading.Thread(target=dial, daemon=True)
daemon.start()
threading.Thread.start = lambda thread: (print("a thread starts"), thread.run())
"""


def test_a_daemon_thread_resolves_a_name_itself_while_the_program_ends() -> None:
    assert subprocess.check_output([sys.executable, "-c", DIALS_AT_EXIT], cwd=ROOT, text=True) == "connected\n"
