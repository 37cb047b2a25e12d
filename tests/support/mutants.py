"""Builds copies of nodes/ and txstore/ that each contain one known bug of mutants.toml.

A mutant names no file and no line. Each of its edits replaces a fragment that occurs exactly once in SOURCES. The
search runs on normalized code, which is what `ast.unparse` prints, without docstrings and blank lines. Moving code,
reformatting it and editing comments therefore break no mutant. `python -m tests.support.mutants FILE` prints that form.
"""

from __future__ import annotations

import ast
import re
import shutil
import sys
import tomllib
from functools import cache
from pathlib import Path

import msgspec

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ("nodes/**/*.py", "txstore/client/**/*.py", "txstore/protocol/*.py", "txstore/errors.py")


class Edit(msgspec.Struct, forbid_unknown_fields=True):
    """Replaces `old` with `new`. Both are indented by the same amount to fit the place of the match."""

    old: str
    new: str


class Mutant(msgspec.Struct, forbid_unknown_fields=True):
    """One known bug."""

    edits: list[Edit]
    invariant: str = ""  # if set, the simulator must find the bug with this check
    simulated: bool = True  # false if only a test with real processes looks for the bug
    script: str = ""  # MODULE.FUNCTION(ARGUMENTS) of a test in tests/sim that finds the bug without a seed


MUTANTS = msgspec.convert(tomllib.loads(Path(__file__).with_suffix(".toml").read_text()), dict[str, Mutant])


def copy_with(name: str, directory: Path) -> Path:
    """Writes the mutated packages into `directory`, and returns `directory`."""
    shutil.copytree(ROOT / "nodes", directory / "nodes")  # the cached bytecode of unchanged files stays valid
    shutil.copytree(ROOT / "txstore", directory / "txstore")
    (directory / "monitoring").symlink_to(ROOT / "monitoring")
    for path, code in mutated_files(name).items():
        (directory / path).write_text(code)
    return directory


def mutated_files(name: str) -> dict[Path, str]:
    """Returns the new code of each changed file. Raises AssertionError unless each edit matches exactly once."""
    changed: dict[Path, str] = {}
    for edit in MUTANTS[name].edits:
        found = _matches(edit.old, _sources() | changed)
        assert len(found) == 1, f"update {name} in mutants.toml, because this has {len(found)} matches:\n{edit.old}"
        path, match = found[0]
        changed[path] = _replace(match, edit)
    return changed


def normalize(code: str) -> str:
    tree = ast.parse(code)
    for node in ast.walk(tree):
        can_have_docstring = isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        if can_have_docstring and ast.get_docstring(node) is not None:
            node.body = node.body[1:] or [ast.Pass()]
    return re.sub(r"\n+", "\n", ast.unparse(tree))


@cache
def _sources() -> dict[Path, str]:
    return {path.relative_to(ROOT): normalize(path.read_text()) for glob in SOURCES for path in sorted(ROOT.glob(glob))}


def _matches(fragment: str, sources: dict[Path, str]) -> list[tuple[Path, re.Match[str]]]:
    """Finds the fragment at any indentation, but not within a longer name."""
    lines = [line.strip() for line in fragment.splitlines()]
    pattern = re.compile(r"(?<![\w.])" + r"\n *".join(map(re.escape, lines)) + r"(?!\w)")
    longest = max(lines, key=len)
    return [(path, match) for path, code in sources.items() if longest in code for match in pattern.finditer(code)]


def _replace(match: re.Match[str], edit: Edit) -> str:
    code = match.string
    line_start = code.rfind("\n", 0, match.start()) + 1
    margin = " " * (_indentation(code[line_start:]) - _indentation(edit.old))
    lines = (code[line_start : match.start()].lstrip() + edit.new).splitlines()
    return code[:line_start] + "\n".join(margin + line for line in lines) + code[match.end() :]


def _indentation(code: str) -> int:
    return len(code) - len(code.lstrip(" "))


if __name__ == "__main__":
    print(normalize(Path(sys.argv[1]).read_text()))
