"""Measures real applications beside PostgreSQL. Exits with 1 if a flow fails, or if its responses differ."""

from __future__ import annotations

import argparse
import sys

from benchmarks import applications, sides
from benchmarks.applications.shared.touring import MAX_TOURS


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.applications", description=__doc__)
    parser.add_argument("names", nargs="*", choices=applications.NAMES, help="all, if none is named")
    sides.add_options(parser)
    parser.add_argument("--tours", type=int, choices=range(2, MAX_TOURS), default=applications.TOURS, metavar="N")
    parser.add_argument("--flows", default="", metavar="REGEX", help="run only these flows; many need their log-in")
    parser.add_argument("--prepare", action="store_true", help="only install, generate and, with --keep, load")
    options = parser.parse_args()
    if options.rows < applications.MIN_ROWS:
        parser.error(f"the flows need at least {applications.MIN_ROWS} rows")
    failed = 0
    for name in options.names or applications.NAMES:
        with sides.scratch(options.directory) as directory:
            if options.prepare:
                applications.prepare(name, directory, options)
            else:
                failed += applications.measure(name, directory, options)["failed"]
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
