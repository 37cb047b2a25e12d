"""Holds what version 0.3.0 has written, which later code must still read (docs/how-to/upgrading.md).

`formats.json` describes its messages and stored types. `data.tar.xz` is the data of a single node with two shards,
which was killed right after the statements in `data.sql`.
"""

from pathlib import Path

RECORDED_FORMATS = Path(__file__).with_name("formats.json")
RECORDED_DATA = Path(__file__).with_name("data.tar.xz")
