"""Implements `make compiled`: copies this package and compiles its busiest modules with mypyc (see `compiled.py`).

mypyc cannot compile classes with keyword arguments, so their modules stay interpreted. These include the messages,
which msgspec already handles in C. Copies from earlier versions are deleted.

*Invariant*: no compiled coroutine is suspended within `except` or `finally` (tests/e2e/deployment/test_compiled.py).
mypyc does not save the current exception, so a later `raise` would raise that of another coroutine, or crash the
process.
"""

from __future__ import annotations

import ast
import fcntl
import io
import os
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterable
from contextlib import redirect_stdout
from itertools import groupby
from pathlib import Path

from nodes import compiled

BUSIEST = (
    "ids.py",
    "sql/binding.py",
    "sql/keys.py",
    "sql/prepare.py",
    "core",
    "gateway",
    "network",
    "replicas",
    "reports",
    "runtime",
    "storage",
    "wire",
)
# The indentation warning would cost gcc half its time on 60 MB of generated C. Hidden symbols can be called directly or
# inlined, which gives 5 % more transfers.
FLAGS = ["-Wno-misleading-indentation", "-w", "-fvisibility=hidden", "-fno-semantic-interposition", "-fno-plt"]


def main() -> int:
    place = compiled.place()
    if not place.is_dir():
        if reason := _lacks():
            print(f"Nodes cannot be compiled here: {reason}. They run interpreted, only slower.", file=sys.stderr)
            print("On Debian or Ubuntu:  apt-get install gcc python3-dev", file=sys.stderr)
            return 2
        print("Compiling the nodes; this takes a few minutes", flush=True)
        compiled.ROOM.mkdir(parents=True, exist_ok=True)
        with Path(f"{compiled.ROOM}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not place.is_dir():  # another process may have just built it
                _make(place)
    print(f"Nodes that are started from now on run compiled, from {place}")
    return 0


def _make(place: Path) -> None:
    for old in compiled.ROOM.iterdir():
        shutil.rmtree(old)
    with tempfile.TemporaryDirectory(dir=compiled.ROOM) as room:
        copy = Path(room, "nodes")
        shutil.copytree(compiled.HERE, copy, ignore=shutil.ignore_patterns("__pycache__"))
        for module in copy.rglob("*.py"):
            module.write_text(_with_constants(module.read_text()))
        _compile(Path(room))
        copy.rename(place)


def _lacks() -> str | None:
    if not shutil.which("gcc"):
        return "there is no gcc"
    headers = sysconfig.get_path("include")
    return None if Path(headers, "Python.h").is_file() else f"there is no Python.h in {headers}"


def _compile(room: Path) -> None:
    """Builds the extension modules next to their sources."""
    from mypyc.build import mypycify
    from setuptools import setup

    os.chdir(room)
    modules = sorted(_modules(), key=lambda module: module.parent)
    # Each directory becomes one library, so that they compile in parallel.
    folders = groupby(modules, lambda module: module.parent)
    libraries: list[tuple[list[str], str | None]] = [
        ([str(module) for module in group], f"nodes.{folder.name}") for folder, group in folders
    ]
    options = ["--explicit-package-bases", "--follow-imports=silent", "--ignore-missing-imports"]
    said = io.StringIO()
    try:
        with redirect_stdout(said):  # the output is long, and matters only after a failure
            extensions = mypycify(
                [*options, *map(str, modules)], opt_level="1", debug_level="0", separate=libraries, target_dir="c"
            )
    except BaseException:
        print(said.getvalue(), file=sys.stderr)
        raise
    for extension in extensions:
        extension.extra_compile_args += FLAGS
        for source in extension.sources:  # parallel compilers would race to create these directories
            Path("objects", source).parent.mkdir(parents=True, exist_ok=True)
    command = ["--quiet", "build_ext", "--inplace", "--build-temp", "objects", "--parallel", str(os.cpu_count())]
    setup(name="nodes", packages=[], ext_modules=extensions, script_args=command)


def _modules() -> list[Path]:
    found = [Path("nodes", name) for name in BUSIEST]
    files = [file for path in found for file in (path.rglob("*.py") if path.is_dir() else [path])]
    return [file for file in files if file.name != "__init__.py" and not _has_keywords(file)]


def _has_keywords(module: Path) -> bool:
    """Detects class keyword arguments, which mypyc would drop."""
    return any(isinstance(node, ast.ClassDef) and node.keywords for node in ast.walk(ast.parse(module.read_text())))


def _with_constants(source: str) -> str:
    """Marks module-level assignments as Final, so that mypyc avoids a dictionary lookup for them."""
    if "from __future__" not in source:  # the import of Final goes on that line, so that line numbers stay
        return source
    lines = source.splitlines()
    for node in ast.parse(source).body:
        at = node.lineno - 1
        match node:
            case ast.ImportFrom("__future__"):
                lines[at] += "; from typing import Final"
            case ast.Assign([ast.Name(name)]) if name in (name.upper(), name.lower()) and len(name) > 1:  # not an alias
                lines[at] = lines[at].replace(name, f"{name}: Final", 1)
            case ast.Assign([ast.Tuple(names)], ast.Tuple(values)):
                lines[at] = _finals(names, map(ast.unparse, values))
            case ast.Assign([ast.Tuple(names)], ast.Call(ast.Name("range"), bounds)):
                lines[at] = _finals(names, map(str, range(*map(ast.literal_eval, bounds))))
    return "\n".join(lines) + "\n"


def _finals(names: list[ast.expr], values: Iterable[str]) -> str:
    return "; ".join(f"{ast.unparse(name)}: Final = {value}" for name, value in zip(names, values, strict=True))


if __name__ == "__main__":
    sys.exit(main())
