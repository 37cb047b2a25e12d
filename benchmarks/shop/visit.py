"""Keeps customers visiting the shop until Ctrl-C, so that the admin has something to show. It fills an empty database.

    python -m benchmarks.shop.visit postgresql://admin@127.0.0.1:5433/txstore [--plant all]

The shop is healthy unless `--plant` adds problems, each of which should get advice (docs/how-to/observability.md).
"""

from __future__ import annotations

import argparse
from contextlib import suppress

from benchmarks.shop.__main__ import configure

PROBLEMS = ("missing-index", "n-plus-one", "hot-row", "idle-transaction")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dsn", help="the connection string of a database; PGPASSWORD may have the password")
    parser.add_argument("--plant", nargs="+", choices=("all", *PROBLEMS), default=[], help="the problems to add")
    parser.add_argument("--orders", type=int, default=5_000, help="how many an empty database gets")
    options = parser.parse_args()
    configure([options.dsn])
    from benchmarks.shop import traffic  # its models need the settings

    traffic.prepare(options.orders)
    planted = PROBLEMS if "all" in options.plant else options.plant
    threads = traffic.start(planted)
    print(f"The shop is open, with {', '.join(planted) or 'no problem'} planted. Ctrl-C closes it.", flush=True)
    with suppress(KeyboardInterrupt):
        for thread in threads:
            thread.join()


if __name__ == "__main__":
    main()
