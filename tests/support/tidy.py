"""The house rules as data and functions. tests/static/test_tidy.py applies them to every file.

Each check takes text and returns its complaints. Rules that ruff and mypy enforce are not repeated here.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FUNCTION_LINES_MAX = 50

# A module may import from its own floor (layer) or a lower one. The longest matching name applies.
FLOORS = {
    "nodes.constants": 0,
    "txstore.protocol.ids": 0,
    "txstore.protocol.limits": 0,
    "txstore.version": 0,
    "txstore.errors": 0,
    "txstore.protocol.requests": 0,
    "txstore.protocol.lexer": 0,
    "txstore.protocol.workload": 0,
    "txstore.protocol.json_values": 0,
    "nodes.fairness": 0,
    "txstore.protocol.feed": 0,
    "txstore.protocol.zones": 0,
    "nodes.metrics": 0,
    "nodes.core": 1,
    "nodes.sql": 1,
    "nodes.storage": 2,
    "nodes.wire": 2,
    "nodes.postgres": 2,
    "nodes.workers": 3,
    "nodes.runtime": 3,
    "txstore.client": 3,
    "nodes": 3,
    "monitoring": 4,
    "txstore": 5,
    "tests": 6,
    "benchmarks": 6,
    "docs": 6,
    "manage": 6,
}
# The packages of a running node. Clients and Django reach it over the network only.
NODE = ("nodes.runtime", "nodes.gateway", "nodes.replicas", "nodes.network", "nodes.reports")
INSIDE = ("nodes.core", "nodes.sql", "nodes.storage", "nodes.wire", "nodes.postgres", *NODE)
# In each pair, the first package must never import the second, regardless of their floors.
FORBIDDEN = [
    *(("txstore.client", package) for package in NODE),
    *((package, "txstore.client") for package in NODE),
    ("nodes", "django"),
    ("nodes", "rest_framework"),
    ("nodes", "celery"),
    ("monitoring.selfcheck.checker", "nodes"),
    ("monitoring.selfcheck.checker", "django"),
    *(("txstore", inside) for inside in INSIDE),
    *(("monitoring", inside) for inside in INSIDE),
]
# Each of these modules may only be imported by the listed packages. asyncio belongs to the I/O code.
RESERVED = [
    (
        "asyncio",
        (
            "nodes.runtime",
            "nodes.network",
            "nodes.workers",
            "nodes.metrics.endpoint",
            "txstore.client.aio",
            "txstore.server.web",
            "txstore.server.pgwire",
            "tests",
            "benchmarks",
            "docs",
        ),
    ),
    ("uvloop", ("nodes.runtime", "txstore.client.aio", "txstore.server.pgwire", "tests", "benchmarks")),
    ("pickle", ()),
]
# The markers are split in two, so that this file passes its own check.
UNFINISHED = re.compile(r"\b(TO" + r"DO|FIX" + r"ME|XX" + r"X|HACK)\b")
MACHINE_PATH = re.compile(r"(?<![\w.$}])/(home|root|Users|work|mnt)/\w+")
UNSEEDED = re.compile(r"\b(?:System)?Random\(\)")
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")


def source_files() -> list[Path]:
    """Returns every Python file of the project."""
    folders = ("nodes", "txstore", "monitoring", "tests", "benchmarks", "docs")
    return [ROOT / "manage.py", *sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))]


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


def floor_of(module: str) -> int | None:
    """Returns the module's floor, or None if it is not part of this project."""
    names = [name for name in FLOORS if is_within(module, name)]
    return FLOORS[max(names, key=len)] if names else None


def long_functions(text: str) -> list[str]:
    complaints = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                complaints.append(f"{node.name} has {lines} lines, at most {FUNCTION_LINES_MAX}")
    return complaints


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


def wrong_imports(text: str, module: str, is_package: bool = False) -> list[str]:
    """Reports imports that break FLOORS, FORBIDDEN or RESERVED."""
    complaints = []
    own_floor = floor_of(module)
    for name in imported(text, module, is_package):
        floor = floor_of(name)
        if own_floor is not None and floor is not None and floor > own_floor:
            complaints.append(f"{module} (floor {own_floor}) imports {name} (floor {floor})")
        complaints += [
            f"{who} never imports {what}" for who, what in FORBIDDEN if is_within(module, who) and is_within(name, what)
        ]
        complaints += [
            f"{module} must not import {what}"
            for what, owners in RESERVED
            if is_within(name, what) and not any(is_within(module, owner) for owner in owners)
        ]
    return complaints


def wrong_cycles(imports: dict[Path, set[Path]]) -> list[str]:
    """Reports import cycles that cross folders or have more than two files. Raft's roles turn into each other."""
    reached = {path: set(direct) for path, direct in imports.items()}
    for through in reached:
        for found in reached.values():
            if through in found:
                found |= reached[through]
    cycles = {tuple(sorted(other for other in reached[path] if path in reached[other])) for path in reached}
    return sorted(
        f"an import cycle: {', '.join(map(str, cycle))}"
        for cycle in cycles
        if len({path.parent for path in cycle}) > 1 or (len(cycle) > 2 and cycle[0].parent.name != "raft")
    )


def product_imports() -> dict[Path, set[Path]]:
    """Maps each file of the product to the files that it imports."""
    files = {module_name(path): path for path in source_files() if floor_of(module_name(path)) != FLOORS["tests"]}
    found = {}
    for module, path in files.items():
        names = imported(path.read_text(), module, path.name == "__init__.py")
        modules = {name if name in files else name.rpartition(".")[0] for name in names}
        found[path] = {files[name] for name in modules if name in files}
    return found


def sleeps(text: str, module: str) -> list[str]:
    """Reports sleeps in tests. Only the end-to-end tests and their helpers may sleep."""
    if not is_within(module, "tests") or is_within(module, "tests.e2e") or is_within(module, "tests.support"):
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
