"""Runs a node with other constants. The arguments are `module:NAME=value`, and then its command."""

from __future__ import annotations

import sys
from importlib import import_module

from nodes import compiled


def main() -> int:
    compiled.use_sources()
    command = sys.argv.index(sys.executable)
    for setting in sys.argv[1:command]:
        module, name, value = setting.replace("=", ":").split(":")
        assert hasattr(import_module(module), name), f"{module} has no {name}"
        setattr(import_module(module), name, int(value))
    del sys.argv[1 : command + 3]  # up to `python -m nodes`
    return import_module("nodes.__main__").main()


if __name__ == "__main__":
    sys.exit(main())
