"""Builds docker/Dockerfile in a directory, without Docker: `python -m tests.support.image ROOTS`.

Each stage is a directory that starts as a copy of its base, in which RUN and COPY are executed. `debian:…` is a new
root from debootstrap. Dockerfile.dockerignore filters the context, as it does for Docker.

*Invariant*: an unsupported instruction or form is refused, never skipped.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCKERFILE = ROOT / "docker" / "Dockerfile"
DEBIAN = "debian:bookworm-slim"
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
# This saves minutes. The other long tests run the optimized nodes of `make compiled`.
UNOPTIMIZED_GCC = """sh -c 'exec gcc "$@" -O0' gcc"""
INSTRUCTIONS = ("RUN", "COPY", "WORKDIR", "ENV", "USER", "STOPSIGNAL", "CMD")


@dataclass
class Stage:
    """`base` is an image or an earlier stage, and each step is (instruction, arguments)."""

    base: str
    name: str
    steps: list[tuple[str, str]] = field(default_factory=list)


@dataclass
class Settings:
    """Holds the runtime settings that a stage's steps have made so far."""

    environment: dict[str, str] = field(default_factory=dict)
    workdir: str = "/"
    user: str = "root"
    stop_signal: str = "SIGTERM"
    command: list[str] = field(default_factory=list)

    def apply(self, name: str, arguments: str) -> None:
        if name == "ENV":
            self.environment |= dict(pair.split("=", 1) for pair in shlex.split(arguments))
        elif name == "WORKDIR":
            self.workdir = os.path.join(self.workdir, arguments)
        elif name == "USER":
            self.user = arguments
        elif name == "STOPSIGNAL":
            self.stop_signal = arguments
        elif name == "CMD":
            self.command = json.loads(arguments)


def parse(text: str) -> list[Stage]:
    """Returns the stages of a Dockerfile. Raises ValueError for an unsupported instruction."""
    stages: list[Stage] = []
    lines = [line for line in text.splitlines() if not line.lstrip().startswith("#")]
    for line in "\n".join(lines).replace("\\\n", " ").splitlines():
        name, _, arguments = line.strip().partition(" ")
        if name == "FROM":
            base, *rest = arguments.split()
            stages.append(Stage(base, rest[1] if rest else ""))
        elif name in INSTRUCTIONS and stages:
            stages[-1].steps.append((name, " ".join(arguments.split()) if name != "RUN" else arguments.strip()))
        elif name:
            raise ValueError(f"not known here: {line}")
    return stages


def settings_of(stages: list[Stage], stage: Stage) -> Settings:
    """Returns the settings with which a container of this stage starts."""
    base = next((each for each in stages if each.name == stage.base), None)
    settings = settings_of(stages, base) if base else Settings()
    for name, arguments in stage.steps:
        settings.apply(name, arguments)
    return settings


def is_ignored(path: str, patterns: list[str]) -> bool:
    """Returns whether .dockerignore excludes this relative path. The last matching pattern decides."""
    ignored, parts = False, path.split("/")
    for pattern in patterns:
        glob = pattern.removeprefix("!")
        if glob.startswith("**/"):
            matches = any(fnmatch(part, glob.removeprefix("**/")) for part in parts)
        else:
            matches = fnmatch("/".join(parts[: glob.count("/") + 1]), glob)
        ignored = not pattern.startswith("!") if matches else ignored
    return ignored


def context_files(context: Path = ROOT) -> list[str]:
    """Returns the relative paths of the files that Docker would receive."""
    lines = (DOCKERFILE.with_name("Dockerfile.dockerignore")).read_text().splitlines()
    patterns = [line.strip() for line in lines if line.strip() and not line.startswith("#")]
    tops = {pattern.removeprefix("!").split("/")[0] for pattern in patterns if pattern.startswith("!")}
    found = []
    for top in sorted(tops):
        files = (context / top).rglob("*") if (context / top).is_dir() else [context / top]
        found += [str(file.relative_to(context)) for file in files if file.is_file()]
    return [file for file in found if not is_ignored(file, patterns)]


def copy_from_context(arguments: str, workdir: str, root: Path) -> None:
    """Executes COPY SOURCE… TARGET. Raises ValueError if a source is not in the context."""
    *sources, target = arguments.split()
    files = context_files()
    for source in sources:
        names = [file for file in files if file == source or file.startswith(f"{source}/")]
        if not names:
            raise ValueError(f"COPY {arguments}: {source} is not in the context")
        for name in names:
            relative = Path(name).name if name == source else name.removeprefix(f"{source}/")
            to = root / os.path.join(workdir, target, relative).lstrip("/")
            to.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, to)


class Builder:
    """Builds stage after stage below `roots`."""

    def __init__(self, roots: Path) -> None:
        self.roots, self.stages = roots, parse(DOCKERFILE.read_text())

    def build(self) -> Path:
        """Builds all stages and returns the root directory of the last."""
        for number, stage in enumerate(self.stages):
            root = self.roots / (stage.name or str(number))
            print(f"== FROM {stage.base}{f' AS {stage.name}' if stage.name else ''}", flush=True)
            self._create_root(stage, root)
            settings = settings_of(self.stages, Stage(stage.base, ""))
            (root / "etc/hosts").touch()  # Docker creates this file as a mount point
            for name, arguments in stage.steps:
                print(f"-- {name} {' '.join(arguments.split())}", flush=True)
                settings.apply(name, arguments)
                self._run_step(name, arguments, root, settings)
        return root

    def _create_root(self, stage: Stage, root: Path) -> None:
        if stage.base == DEBIAN:
            subprocess.run(["sh", str(ROOT / "tests/e2e/debian_root.sh"), str(root)], check=True)
        elif stage.base in {each.name for each in self.stages}:
            subprocess.run(["cp", "-a", "--reflink=auto", str(self.roots / stage.base), str(root)], check=True)
        else:
            raise ValueError(f"not known here: FROM {stage.base}")

    def _run_step(self, name: str, arguments: str, root: Path, settings: Settings) -> None:
        if name == "WORKDIR":
            (root / settings.workdir.lstrip("/")).mkdir(parents=True, exist_ok=True)
        elif name == "RUN":
            subprocess.run([*sandbox_prefix(root, settings), "sh", "-euc", arguments], check=True)
        elif name == "COPY" and arguments.startswith("--from="):
            stage, source, target = arguments.removeprefix("--from=").split()
            to = root / os.path.join(settings.workdir, target).lstrip("/")
            subprocess.run(["cp", "-a", str(self.roots / stage / source.lstrip("/")), str(to)], check=True)
        elif name == "COPY":
            copy_from_context(arguments, settings.workdir, root)


def sandbox_prefix(root: Path, settings: Settings) -> list[str]:
    """Returns the command prefix for RUN, which sees nothing of this machine except its certificates."""
    ca_bundle = "/dev/certificates"  # this path does not end up in the image
    variables = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive", "PIP_CERT": ca_bundle}
    variables["CC"] = UNOPTIMIZED_GCC
    env_args = [part for pair in (variables | settings.environment).items() for part in ("--setenv", *pair)]
    mounts = ["--bind", str(root), "/", "--proc", "/proc", "--dev", "/dev", "--chdir", settings.workdir]
    mounts += ["--ro-bind", CERTIFICATES, ca_bundle]
    return ["bwrap", *mounts, "--clearenv", *env_args, "--cap-add", "ALL", "--die-with-parent", "--"]


if __name__ == "__main__":
    print(Builder(Path(sys.argv[1])).build())
