"""Runs rounds of random statements until it has compared COUNT of them. Each seed has a round of each kind."""

from __future__ import annotations

import argparse
import itertools
import random
import sys
import time
from collections import Counter

from tests.nodes.sql.differential import database_pair
from tests.nodes.sql.fuzz.code import CodeRound
from tests.nodes.sql.fuzz.inline import InlineRound
from tests.nodes.sql.fuzz.migrations import MigrationRound
from tests.nodes.sql.fuzz.rounds import HISTORY_KEPT_MS, TINY_LIMITS, MismatchError, Round, shortened
from tests.nodes.sql.fuzz.searches import EAGER_LIMITS, SearchRound
from tests.nodes.sql.fuzz.storage import StorageRound
from tests.support import programs

KINDS = {each.NAME: each for each in (Round, StorageRound, InlineRound, MigrationRound, CodeRound, SearchRound)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9))
    parser.add_argument("--trace", action="store_true", help="print the writes and schema changes before a difference")
    parser.add_argument("--only", choices=KINDS, help="run only this kind of round")
    arguments = parser.parse_args()
    programs.put_on_path()
    counts = Counter[str]()
    failures = 0
    started = time.monotonic()
    kinds = [arguments.only] if arguments.only else KINDS
    rounds = ((seed, kind) for seed in itertools.count(arguments.seed) for kind in kinds)
    with database_pair([*TINY_LIMITS, *EAGER_LIMITS], HISTORY_KEPT_MS) as databases:
        while counts.total() + failures < arguments.count:
            seed, kind = next(rounds)
            fuzz_round = KINDS[kind](databases, seed)
            try:
                fuzz_round.run()
            except MismatchError as error:
                failures += 1
                print(*map(shortened, fuzz_round.script * arguments.trace), f"DIFFERENT: {error}", sep="\n")
            counts += fuzz_round.counts
            seconds = time.monotonic() - started
            print(f"seed {seed}: {counts.total()} statements, {failures} differences, {seconds:.0f} s", flush=True)
    print(dict(sorted(counts.items())))
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
