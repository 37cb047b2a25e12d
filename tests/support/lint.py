"""The house rules as data and functions. tests/static/test_lint.py applies them to every file.

Each check takes text and returns its complaints. Rules that ruff, mypy and import-linter
enforce are not repeated here.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
VAGUE_NAMES = ("each", "found")  # a variable is named for what it holds

# The markers are split in two, so that this file passes its own check.
UNFINISHED = re.compile(r"\b(TO" + r"DO|FIX" + r"ME|XX" + r"X|HACK)\b")
MACHINE_PATH = re.compile(r"(?<![\w.$}])/(home|root|Users|work|mnt)/\w+")
UNSEEDED = re.compile(r"\b(?:System)?Random\(\)")
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")


def source_files() -> list[Path]:
    """Returns every Python file of the project."""
    folders = ("nodes", "txstore", "monitoring", "tests", "benchmarks", "docs")
    return [ROOT / "manage.py", *sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))]


def product_files() -> list[Path]:
    """Returns the hand-written Python files of what users install."""
    paths = (path for folder in ("nodes", "txstore", "monitoring") for path in (ROOT / folder).rglob("*.py"))
    return sorted(path for path in paths if "migrations" not in path.parts)


def text_files() -> list[Path]:
    """Returns every hand-written file."""
    names = ("Makefile", "requirements.txt", "pyproject.toml", ".ci/run")
    kinds = ("*.md", "*.sh", "*.toml", "*.yaml", "*.yml", "*.html", "Dockerfile")
    folders = ("docs", "docker", "templates", "txstore", "monitoring", "nodes", "tests", "benchmarks")
    found = [path for folder in folders for kind in kinds for path in (ROOT / folder).rglob(kind)]
    return [*source_files(), *(ROOT / name for name in names), *ROOT.glob("*.md"), *sorted(found)]


def module_name(path: Path) -> str:
    """Turns `nodes/core/quorum.py` into `nodes.core.quorum`."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def is_within(module: str, package: str) -> bool:
    return module == package or module.startswith(f"{package}.")


def tuple_assignments(text: str) -> list[str]:
    """Reports `a, b = x, y`, unless the values read the targets, as in a swap."""
    complaints = []
    for node in ast.walk(ast.parse(text)):
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
                read = [{ast.unparse(part) for part in ast.walk(value)} for value in values]
                if not all(read_by_value & {*map(ast.unparse, targets)} for read_by_value in read):
                    complaints.append(f"line {node.lineno}: give each assignment a line")
    return complaints


def vague_names(text: str) -> list[str]:
    """Reports variables and parameters whose names say nothing."""
    complaints = []
    for node in ast.walk(ast.parse(text)):
        match node:
            case ast.Name(name, ast.Store()) | ast.arg(name) if name in VAGUE_NAMES:
                complaints.append(f"line {node.lineno}: name `{name}` for what it holds")
    return complaints


def undescribed_classes(text: str) -> list[str]:
    """Reports classes at the top of a module that have no docstring, or one that begins with a field."""
    classes = (node for node in ast.parse(text).body if isinstance(node, ast.ClassDef))
    return [
        f"line {node.lineno}: the docstring of {node.name} must first say what it is"
        for node in classes
        if (ast.get_docstring(node) or "`").startswith("`")
    ]


def imported(text: str, module: str, is_package: bool = False) -> Iterator[str]:
    """Yields the full name of every import, including those for type checking and inside functions."""
    package = module if is_package else module.rpartition(".")[0]
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parents = package.split(".")
                base = ".".join(filter(None, [*parents[: len(parents) - node.level + 1], base]))
            yield from (f"{base}.{alias.name}" for alias in node.names)


def sleeps(text: str, module: str) -> list[str]:
    """Reports sleeps in tests. Only the end-to-end tests and the helpers of tests may sleep."""
    may_sleep = any(is_within(module, package) for package in ("tests.e2e", "tests.support", "tests.apps.shared"))
    if may_sleep or not is_within(module, "tests"):
        return []
    calls = (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call))
    return [f"line {call.lineno} sleeps" for call in calls if ast.unparse(call.func) in ("time.sleep", "sleep")]


def imports_of_tests(text: str, module: str) -> list[str]:
    """Reports imports from a test file or a conftest."""
    found = [name for name in imported(text, module) if re.match(r"tests\.(\w+\.)*(test_|conftest)", name)]
    return [f"imports {name}; move it to tests/support/" for name in found]


def unseeded(text: str, module: str) -> list[str]:
    """Reports sources of random numbers in tests that have no seed."""
    found = UNSEEDED.findall(text) if is_within(module, "tests") else []
    return [f"{each} differs from run to run; use the fixture `seed`" for each in found]


def own_private_names(text: str) -> set[str]:
    """Returns the private names that a file defines: its functions, classes, globals and attributes of `self`."""
    return set(re.findall(r"(?:def |class |self\.|\n)(_[a-zA-Z]\w*)", text))


def used_private_names(text: str) -> set[str]:
    """Returns the private names that a file imports, uses as attributes, or quotes, as for `patch.object`."""
    return set(re.findall(r'(?:[."]|import (?:\w+, )*)(_[a-zA-Z]\w*)', text))


def unfinished(text: str) -> list[str]:
    return [f"{match[0]} is left" for match in UNFINISHED.finditer(text)]


def machine_paths(text: str) -> list[str]:
    return [f"a path of one machine: {match[0]}" for match in MACHINE_PATH.finditer(text)]


def dead_links(text: str, page: Path) -> list[str]:
    """Reports links to missing files of the project. External links are not checked."""
    complaints = []
    for target in LINK.findall(text):
        file = target.partition("#")[0]
        if file and "://" not in target and not target.startswith("mailto:") and not (page.parent / file).exists():
            complaints.append(f"links to {target}, which is not there")
    return complaints
