"""The client still connects while the program ends, when Python starts no further thread."""

from __future__ import annotations

import subprocess
import sys

from tests.support.cluster import ROOT

DIALS_AT_EXIT = """
import gc, socket
from txstore.client.threads import BlockingEnvironment, run

# A minimal system does not even know the name localhost.
real_lookup = socket.getaddrinfo
def look_up(host, *arguments, **options):
    return real_lookup(b"127.0.0.1", *arguments, **options)
socket.getaddrinfo = look_up

class Garbage:
    def __del__(self):
        with socket.create_server(("127.0.0.1", 0)) as server:
            run(BlockingEnvironment().dial(("node.test", server.getsockname()[1]), 120)).close()
        print("connected")

gc.collect()
cycle = [Garbage()]  # Python collects it at its very end
cycle.append(cycle)
del cycle
"""


def test_the_caller_resolves_a_name_itself_while_the_program_ends() -> None:
    assert subprocess.check_output([sys.executable, "-c", DIALS_AT_EXIT], cwd=ROOT, text=True) == "connected\n"
