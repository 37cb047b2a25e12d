"""`python -m nodes.compile` copies this package and compiles its busiest modules with mypyc (see `compiled.py`).

mypyc cannot compile classes with keyword arguments, so their modules stay interpreted. These include the messages,
which msgspec already handles in C. Copies from earlier versions are deleted.

`txstore.protocol` and `txstore.errors` stay interpreted too, and mypyc only reads their types. A process may have
imported them before `nodes`, and it is then too late to exchange them for a compiled copy.

*Invariant*: no compiled coroutine is suspended within `except` or `finally` (tests/e2e/deployment/test_compiled.py).
mypyc does not save the current exception, so a later `raise` would raise that of another coroutine, or crash the
process.
"""

from __future__ import annotations

import ast
import compileall
import fcntl
import io
import os
import shutil
import sys
import sysconfig
import tempfile
from contextlib import redirect_stdout
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path

from nodes import compiled

# Each folder here becomes one library, so that they compile in parallel. A module goes to the first one that has it.
FOLDERS = (
    "core/paxos", "core/raft", "core/txn", "core", "gateway/execution", "gateway/sessions", "gateway", "network",
    "recorders", "replicas", "reports", "runtime", "storage",
)  # fmt: skip
# gather/costs.py is left out, because mypyc takes the `prod` of floats for an integer, and fails at run time.
SQL_MODULES = (
    "sql/binding.py", "sql/gather/access_paths.py", "sql/gather/changes.py", "sql/gather/indexes.py",
    "sql/gather/read_fragments.py", "sql/gather/rows.py", "sql/gather/search_sql.py", "sql/inline/evaluation.py",
    "sql/inline/searches.py", "sql/inline/writes.py", "sql/keys.py", "sql/literals.py", "sql/prepare.py",
    "sql/time_budget.py", "sql/values/text_format.py",
)  # fmt: skip
WORKER_MODULES = ("workers/kept_plans.py", "workers/pool.py")
WIRE_MODULES = ("pgwire/messages.py", "pgwire/settings.py", "pgwire/tokens.py")  # the SQL server loads these too
# Without `--config-file=`, mypy would find the checkout's settings, whose plugin only developers have installed.
MYPY_OPTIONS = ["--config-file=", "--explicit-package-bases", "--follow-imports=silent", "--ignore-missing-imports"]
# The indentation warning would cost gcc half its time on 60 MB of generated C. Hidden symbols can be called directly or
# inlined, which gives 5 % more bank transfers per second in the benchmark.
FLAGS = ["-Wno-misleading-indentation", "-w", "-fvisibility=hidden", "-fno-semantic-interposition", "-fno-plt"]
# Half of the generated code handles errors. These move it out of the way, so that the rest needs less of the cache.
FLAGS += ["-freorder-blocks-algorithm=stc", "-freorder-blocks-and-partition", "-freorder-functions"]


def main() -> int:
    """Builds the copy unless it exists. Returns the exit status, which is 2 if this user cannot compile."""
    output_dir = compiled.output_dir()
    if not output_dir.is_dir():
        if reason := obstacle():
            print(f"The nodes stay interpreted, which is slower, because {reason}", file=sys.stderr)
            return 2
        print("Compiling the nodes; this takes a few minutes", flush=True)
        os.umask(0o022)  # other users may run the nodes
        compiled.BUILD_DIR.mkdir(parents=True, exist_ok=True)
        with Path(f"{compiled.BUILD_DIR}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not output_dir.is_dir():  # another process may have just built it
                _make(output_dir)
    print(f"Nodes that are started from now on run compiled, from {output_dir}")
    return 0


def _make(output_dir: Path) -> None:
    """Deletes all older copies, builds the new one in a temporary folder, and renames it to `output_dir`."""
    for old in compiled.BUILD_DIR.iterdir():
        shutil.rmtree(old)
    with tempfile.TemporaryDirectory(dir=compiled.BUILD_DIR) as work_dir:
        copy = Path(work_dir, "nodes")
        shutil.copytree(compiled.SOURCE_DIR, copy, ignore=shutil.ignore_patterns("__pycache__"))
        for module in copy.rglob("*.py"):
            module.write_text(_with_constants(module.read_text()))
        for source in compiled.shared_sources():
            target = Path(work_dir, source.relative_to(compiled.ROOT))
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, target)
        Path(work_dir, "txstore", "__init__.py").touch()  # the real one would make mypy read the whole client
        _compile(Path(work_dir))
        copy.rename(output_dir)
    compileall.compile_dir(output_dir, quiet=1)  # the user of the nodes may be unable to save their bytecode


def obstacle() -> str | None:
    """Returns why this user cannot compile the nodes and what to do about it, or None if nothing is in the way."""
    advice = "On Debian or Ubuntu:  apt-get install gcc python3-dev"
    if not shutil.which("gcc"):
        return f"there is no gcc. {advice}"
    headers = sysconfig.get_path("include")
    if not Path(headers, "Python.h").is_file():
        return f"there is no Python.h in {headers}. {advice}"
    if not find_spec("mypyc") or not find_spec("setuptools"):
        return "mypy or setuptools is missing:  pip install -r requirements.txt"
    if not os.access(compiled.ROOT, os.W_OK):
        command = f"cd {compiled.ROOT} && {sys.executable} -m nodes.compile"
        return f"this user may not write to the installation. Its owner can run:  {command}"
    return None


def _compile(work_dir: Path) -> None:
    """Builds the extension modules next to their sources."""
    from mypyc.build import mypycify
    from setuptools import setup

    os.chdir(work_dir)
    os.environ["TMPDIR"] = str(work_dir)  # the next run then deletes what a killed gcc has left
    modules = sorted(_modules(), key=_library_of)
    libraries: list[tuple[list[str], str | None]] = [
        ([str(module) for module in group], name) for name, group in groupby(modules, _library_of)
    ]
    output = io.StringIO()
    try:
        with redirect_stdout(output):  # the output is long, and matters only after a failure
            extensions = mypycify(
                [*MYPY_OPTIONS, *map(str, modules)], opt_level="1", debug_level="0", separate=libraries, target_dir="c"
            )
    except BaseException:
        print(output.getvalue(), file=sys.stderr)
        raise
    for extension in extensions:
        extension.extra_compile_args += FLAGS
        for source in extension.sources:  # parallel compilers would race to create these directories
            Path("objects", source).parent.mkdir(parents=True, exist_ok=True)
    command = ["--quiet", "build_ext", "--inplace", "--build-temp", "objects", "--parallel", str(os.cpu_count())]
    setup(name="nodes", packages=[], ext_modules=extensions, script_args=command)


def _modules() -> list[Path]:
    """Returns the files to compile, relative to the current directory."""
    files = {file for folder in FOLDERS for file in Path("nodes", folder).rglob("*.py")}
    files.update(Path("nodes", name) for name in (*SQL_MODULES, *WORKER_MODULES, *WIRE_MODULES))
    return [file for file in sorted(files) if file.name != "__init__.py" and _is_compilable(file)]


def _library_of(module: Path) -> str:
    """Returns the name of the shared library that gets the module's code."""
    folder = next((folder for folder in FOLDERS if module.is_relative_to(Path("nodes", folder))), module.parts[1])
    return f"nodes.{folder.replace('/', '_')}"


def _is_compilable(module: Path) -> bool:
    """Returns whether mypyc can compile the module. It would drop the keyword arguments of a class, and has no
    asynchronous generators.
    """
    for node in ast.walk(ast.parse(module.read_text())):
        if isinstance(node, ast.ClassDef) and node.keywords:
            return False
        if isinstance(node, ast.AsyncFunctionDef) and any(isinstance(inner, ast.Yield) for inner in ast.walk(node)):
            return False
    return True


def _with_constants(source: str) -> str:
    """Marks module-level assignments as Final, so that mypyc avoids a dictionary lookup for them.

    For example, `LIMIT = 5` becomes `LIMIT: Final = 5`.
    """
    # The import of Final is appended to the `__future__` line, so that tracebacks keep their line numbers.
    if "from __future__" not in source:
        return source
    lines = source.splitlines()
    for node in ast.parse(source).body:
        index = node.lineno - 1
        match node:
            case ast.ImportFrom("__future__"):
                lines[index] += "; from typing import Final"
            # A name in mixed case, or of one letter, is taken for a type alias, which must stay as it is.
            case ast.Assign([ast.Name(name)]) if name in (name.upper(), name.lower()) and len(name) > 1:
                lines[index] = lines[index].replace(name, f"{name}: Final", 1)
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.exit(main())
