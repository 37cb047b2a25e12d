"""Times the shapes of statements that applications send, beside PostgreSQL, and compares their results and the rows
that they read. Exits with 1 if a shape fails, or if its results differ."""

import argparse
import sys

from benchmarks import shapes, sides

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.shapes", description=__doc__)
    sides.add_options(parser)
    shapes.add_options(parser)
    options = parser.parse_args()
    with sides.scratch(options.directory) as directory:
        failed = shapes.measure(directory, options)["failed"]
    sys.exit(int(failed > 0))
