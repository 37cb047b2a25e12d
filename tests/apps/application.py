"""Reads the description of an application, and installs it (docs/explanation/applications.md has the format)."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

from nodes.postgres.server.installation import installation
from tests.support.cluster import ROOT

HERE = Path(__file__).parent
ENVIRONMENTS = ROOT / "build" / "apps"
# The release is fixed, so that every host gets the same versions.
DEBIAN = "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian trixie main"


@dataclass(frozen=True)
class Application:
    folder: Path
    steps: dict[str, str]  # shell commands by name, in their order
    source: str = ""  # a release whose source archive has files that its wheel lacks
    python: str = sys.executable
    pip_options: list[str] = field(default_factory=list)
    debian: list[str] = field(default_factory=list)  # packages whose programs need no others
    known: dict[str, str] = field(default_factory=dict)  # the tests that may differ, with the reasons
    prefix: str = ""  # keeps its environment apart from that of another application with the same name

    @classmethod
    def named(cls, name: str, prefix: str = "") -> Application:
        """`name` is one of `included()`, or the path of a folder."""
        folder = HERE / name if name in included() else Path(name).resolve()
        return cls(folder, prefix=prefix, **tomllib.loads((folder / "app.toml").read_text()))

    @property
    def name(self) -> str:
        return self.folder.name

    @property
    def _venv(self) -> Path:
        return ENVIRONMENTS.resolve() / f"{self.prefix}{self.name}"

    def variables(self) -> dict[str, str]:
        """Returns the environment of the steps, from which nothing of txstore can be imported."""
        return {
            "PATH": os.pathsep.join(map(str, (self._venv / "bin", installation(), os.environ["PATH"]))),
            "PYTHONPATH": os.pathsep.join(map(str, (self.folder, HERE / "shared"))),
            "DJANGO_SETTINGS_MODULE": "settings",
            "SOURCE": str(self._venv / "source"),
        }

    def install(self) -> None:
        requirements = self.folder / "requirements.txt"
        stamp = self._venv / "installed"
        if not requirements.exists():
            return
        wanted = f"{self.source}\n{requirements.read_text()}{' '.join(self.debian)}"
        if stamp.exists() and stamp.read_text() == wanted:
            return
        print(f"Installing {self.name}", flush=True)
        subprocess.run([self.python, "-m", "venv", "--clear", self._venv], check=True)
        self._pip("install", "--no-compile", "--use-pep517", *self.pip_options, "--requirement", requirements)
        if self.source:
            package = self.source.partition("==")[0]
            self._pip("download", "--no-deps", "--no-binary", package, "--dest", self._venv, self.source)
            (archive,) = self._venv.glob("*.tar.gz")
            shutil.unpack_archive(archive, self._venv)
            (self._venv / archive.name.removesuffix(".tar.gz")).rename(self._venv / "source")
        if self.debian:
            self._unpack_debian_packages()
        stamp.write_text(wanted)

    def _unpack_debian_packages(self) -> None:
        """Puts their programs into the environment. apt gets its own folder, so this needs no root."""
        apt = self._venv / "apt"
        (apt / "lists" / "partial").mkdir(parents=True)
        (apt / "debian.list").write_text(DEBIAN)
        places = {"Etc::sourcelist": os.devnull, "Etc::sourceparts": apt, "State::lists": apt / "lists", "Cache": apt}
        options = [f"-oDir::{name}={place}" for name, place in places.items()]
        for command in (["update"], ["download", *self.debian]):
            subprocess.run(["apt-get", "-qq", *options, *command], cwd=apt, check=True)
        for package in apt.glob("*.deb"):
            subprocess.run(["dpkg", "--extract", package, apt / "unpacked"], check=True)
        shutil.copytree(apt / "unpacked" / "usr" / "bin", self._venv / "bin", dirs_exist_ok=True)
        shutil.rmtree(apt)

    def _pip(self, *arguments: str | Path) -> None:
        subprocess.run([self._venv / "bin" / "pip", "--quiet", "--disable-pip-version-check", *arguments], check=True)


def included() -> list[str]:
    return sorted(each.parent.name for each in HERE.glob("*/app.toml"))
