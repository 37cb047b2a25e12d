"""Runs rounds of random statements until it has compared COUNT of them. Each round has the next seed."""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections import Counter

from tests.sql.both import both
from tests.sql.fuzz.rounds import TINY_LIMITS, Differs, Round


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9))
    parser.add_argument("--trace", action="store_true", help="print the writes and schema changes before a difference")
    arguments = parser.parse_args()
    counts, seed, failures, begun = Counter[str](), arguments.seed, 0, time.monotonic()
    with both(TINY_LIMITS) as sides:
        while counts.total() + failures < arguments.count:
            played = Round(sides, seed)
            try:
                played.run()
            except Differs as error:
                failures += 1
                print(*played.script * arguments.trace, f"DIFFERENT: {error}", sep="\n")
            counts += played.counts
            seconds = time.monotonic() - begun
            print(f"seed {seed}: {counts.total()} statements, {failures} differences, {seconds:.0f} s", flush=True)
            seed += 1
    print(dict(sorted(counts.items())))
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
