"""Times the shapes of statements that applications send, beside PostgreSQL, and compares the rows that they read."""

import argparse

from benchmarks import shapes, sides

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.shapes", description=__doc__)
    sides.add_options(parser)
    options = parser.parse_args()
    with sides.scratch(options.directory) as directory:
        shapes.measure(directory, options)
