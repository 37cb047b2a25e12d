"""Moves a Django shop from a real PostgreSQL into the store and back, under load (`make move`).

The first rehearsal is undisturbed, and gives the figures. In the second, the mover, a node and the source get kill -9
in each phase. If a commit is lost or doubled, both sides take writes, or a falsified row is missed, the exit status is
1 and the logs are kept. Times are only printed, because they depend on the machine.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from tests.e2e.moving.rehearsal.scenario import Ending, Kills, Options, rehearse
from tests.e2e.moving.rehearsal.testbed import VERSIONS
from tests.support.cluster import keep_on_failure


def run(directory: Path, arguments: argparse.Namespace) -> int:
    rehearsals = {"undisturbed": Kills.NONE, "disturbed": Kills.ALL}
    report = []
    for name, kills in rehearsals.items():
        if name == arguments.skipped:
            continue
        title = f"The {name} move of {arguments.megabytes} MB from PostgreSQL {arguments.postgres}"
        print(title, flush=True)
        (directory / name).mkdir()
        options = Options(arguments.postgres, arguments.megabytes, kills, arguments.ending, arguments.pause)
        report += [f"{title}:", *(f"  {figure}" for figure in rehearse(directory / name, options))]
    print("", *report, sep="\n")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--postgres", type=int, choices=VERSIONS, default=15, help="the source's version (%(default)s)")
    parser.add_argument("--megabytes", type=int, default=50, help="the size of the shop's rows (%(default)s)")
    parser.add_argument("--ending", type=Ending, choices=Ending, default=Ending.BACK, help="(%(default)s)")
    parser.add_argument("--pause", type=float, default=0.1, help="seconds between a client's steps (%(default)s)")
    only_one = parser.add_mutually_exclusive_group()
    for option, skipped in (("--no-kills", "disturbed"), ("--only-kills", "undisturbed")):
        only_one.add_argument(
            option, dest="skipped", action="store_const", const=skipped, help=f"skip the {skipped} move"
        )
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="move-"))
    return keep_on_failure(directory, lambda: run(directory, arguments))


if __name__ == "__main__":
    sys.exit(main())
