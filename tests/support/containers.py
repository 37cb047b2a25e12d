"""Runs each service of compose.yaml in a bubblewrap sandbox that imitates its container.

A service gets a read-only root, its volumes and tmpfs mounts, its secrets in /run/secrets, and only its own
environment. It has its own host name, its command is process 1, and /etc/hosts lists the services on its networks. All
share this machine's network, but each has its own address in 127.0.0.0/8. That address replaces 0.0.0.0 in its command
and environment, so the ports stay as in the file.

The root is either the image from `image.Builder`, or this machine's root plus the files of the COPY lines.

*Left out*: resource limits, network isolation, and third-party images, whose programs come from this machine instead.
"""

from __future__ import annotations

import compileall
import json
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from nodes.workers.priority import KEEP_PRIORITY
from tests.support import compose_file, image, logs
from tests.support.cluster import ROOT
from tests.support.processes import die_with_parent
from tests.support.waiting import TIMEOUT_S, eventually

SYSTEM_DIRS, VIRTUAL_DIRS = ("usr", "bin", "lib", "lib64", "sbin", "etc"), {"proc", "dev", "tmp", "run"}
NAMESPACES = ("--unshare-pid", "--unshare-uts", "--unshare-ipc", "--new-session", "--die-with-parent")
ENTRY_POINTS = {"prometheus": ["prometheus"], "alertmanager": ["prometheus-alertmanager"]}  # as Debian names them
USER = "10001"


class Image:
    """Holds the root file system of our services, and the settings of the Dockerfile's last stage."""

    def __init__(self, directory: Path, built: Path | None = None) -> None:
        stages = image.parse(image.DOCKERFILE.read_text())
        self.settings, self.built = image.settings_of(stages, stages[-1]), built
        self.binds = _binds(built) if built else [*_binds(Path("/")), *self._project(directory, stages[-1])]

    def _project(self, directory: Path, stage: image.Stage) -> list[str]:
        """Copies the project as the last stage does. Returns mounts for it and for this virtual environment."""
        for name, arguments in stage.steps:
            if name == "COPY" and not arguments.startswith("--from="):
                image.copy_from_context(arguments, self.settings.workdir, directory)
        compileall.compile_dir(directory, quiet=1)
        path, venv = self.settings.workdir, f"{self.settings.workdir}/.venv"
        (directory / venv.lstrip("/")).mkdir(parents=True, exist_ok=True)
        python = [] if sys.base_prefix == "/usr" else ["--ro-bind", sys.base_prefix, sys.base_prefix]
        mounts = ["--ro-bind", str(directory / path.lstrip("/")), path, "--ro-bind", sys.prefix, venv]
        if Path(sys.prefix, "postgres").is_dir():  # the image has no such build, which only runs where it was installed
            mounts += ["--tmpfs", f"{venv}/postgres"]
        return [*python, *mounts]

    def volume_ownership(self, volume: str) -> tuple[int, int, int]:
        """Returns the (owner, group, mode) that a new volume inherits from the image."""
        if self.built is None:
            return os.geteuid(), os.getegid(), 0o700
        stat = (self.built / volume.lstrip("/")).stat()
        return stat.st_uid, stat.st_gid, stat.st_mode & 0o7777


def _binds(root: Path) -> list[str]:
    """Returns options that mount the system folders of `root` read-only, and keep symlinks."""
    found: list[str] = []
    for name in SYSTEM_DIRS if root == Path("/") else sorted({each.name for each in root.iterdir()} - VIRTUAL_DIRS):
        if (root / name).is_symlink():
            found += ["--symlink", os.readlink(root / name), f"/{name}"]
        elif (root / name).exists():
            found += ["--ro-bind", str(root / name), f"/{name}"]
    return found


class Container:
    """Runs one service, which can be restarted any number of times on the same volumes."""

    def __init__(self, name: str, sandbox: list[str], setpriv: list[str], command: list[str], log: Path) -> None:
        self.name, self.log = name, log
        self._sandbox, self._setpriv, self._command = sandbox, setpriv, command
        self._process: subprocess.Popen[bytes] | None = None
        self._pid = 0

    def start(self) -> None:
        read_fd, write_fd = os.pipe()
        options = ["--as-pid-1", "--info-fd", str(write_fd), "--"]
        command = [*die_with_parent(), *self._sandbox, *options, *self._setpriv, *self._command]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=[write_fd]
            )
        os.close(write_fd)
        with os.fdopen(read_fd) as pipe:
            info = pipe.read()
        if not info:
            raise AssertionError(f"{self.name}: no sandbox: {self.log_tail()}")
        self._pid = json.loads(info)["child-pid"]

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def wait(self) -> int:
        """Returns the command's exit status."""
        assert self._process is not None, "it was started"
        return self._process.wait(TIMEOUT_S)

    def signal(self, number: int) -> None:
        """Signals process 1 of the sandbox, as Docker does."""
        if self.is_running():
            os.kill(self._pid, number)

    def run(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        """Runs another command, such as a health check, with this service's mounts and environment."""
        full = [*self._sandbox, "--", *self._setpriv, *command]
        return subprocess.run(full, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    def log_tail(self) -> str:
        """Returns the end of its log."""
        return self.log.read_text(errors="replace")[-3000:] if self.log.exists() else ""


class Containers:
    """Runs all services except those in `external`, which the caller starts on `address(name)`."""

    def __init__(self, directory: Path, compose: compose_file.Compose, root: Image, external: Iterable[str]) -> None:
        self.directory, self.compose, self.root = directory, compose, root
        self.external = set(external)
        net = f"127.{secrets.randbelow(200) + 20}.{secrets.randbelow(250) + 1}"
        self._addresses = {name: f"{net}.{number + 10}" for number, name in enumerate(compose["services"])}
        self.all = {name: self._container(name) for name in compose["services"] if name not in self.external}
        logs.show_on_failure(directory, lambda: any(each.is_running() for each in self.all.values()))

    def __getitem__(self, name: str) -> Container:
        return self.all[name]

    def address(self, name: str) -> str:
        return self._addresses[name]

    def start(self) -> None:
        """Starts the services in dependency order, as Compose does."""
        for name in compose_file.services_in_order(self.compose):
            for other, spec in self.compose["services"][name].get("depends_on", {}).items():
                if other not in self.external:
                    self._wait_for(other, spec["condition"])
            if name not in self.external:
                self.all[name].start()

    def _wait_for(self, name: str, condition: str) -> None:
        if condition == compose_file.HEALTHY:
            self.wait_healthy(name)
        elif condition == compose_file.COMPLETED and (code := self.all[name].wait()) != 0:
            raise AssertionError(f"{name} ended with {code}: {self.all[name].log_tail()}")

    def wait_healthy(self, name: str) -> None:
        check = self._command(name, compose_file.health_command(self.compose["services"][name]))

        def reason() -> str:
            if not self.all[name].is_running():
                return f"it has ended: {self.all[name].log_tail()}"
            done = self.all[name].run(check)
            return "" if done.returncode == 0 else f"{done.stdout}{done.stderr}\n{self.all[name].log_tail()}"

        wait_until(f"{name} is healthy", reason)

    def stop(self) -> dict[str, int]:
        """Stops each running service with its own signal, and returns the exit statuses.

        As in Compose, a service stops after those that depend on it. Its grace period does not apply, because a slow
        machine may need longer."""
        services, codes = self.compose["services"], {}
        while running := [name for name, each in self.all.items() if each.is_running()]:
            needed = {other for name in running for other in services[name].get("depends_on", {})}
            unneeded = [name for name in running if name not in needed]
            for name in unneeded:
                self.all[name].signal(signal.Signals[services[name].get("stop_signal", "SIGTERM")])
            for name in unneeded:
                with suppress(subprocess.TimeoutExpired):
                    self.all[name].wait()
                self.all[name].signal(signal.SIGKILL)
                codes[name] = self.all[name].wait()
        return codes

    def _command(self, name: str, arguments: list[str]) -> list[str]:
        return [str(argument).replace("0.0.0.0", self.address(name)) for argument in arguments]

    def _container(self, name: str) -> Container:
        service = self.compose["services"][name]
        ours = service["image"] == compose_file.IMAGE
        settings = self.root.settings
        environment = dict(settings.environment) if ours else {"PATH": "/usr/bin:/bin"}
        environment |= {"HOSTNAME": name} | {key: str(value) for key, value in service.get("environment", {}).items()}
        environment[KEEP_PRIORITY] = os.environ.get(KEEP_PRIORITY, "")
        env_args = [
            argument for pair in environment.items() for argument in ("--setenv", *self._command(name, list(pair)))
        ]
        command = ENTRY_POINTS.get(name, []) + self._command(name, service.get("command") or settings.command)
        user, setpriv = _as_user(ours and self.root.built is not None)
        sandbox = [
            "bwrap", *NAMESPACES, *user, "--proc", "/proc", "--dev", "/dev",
            *(self.root.binds if ours else _binds(Path("/"))), *self._mounts(name, service), *self._users(ours),
            "--chdir", settings.workdir if ours else "/", "--clearenv", *env_args,
        ]  # fmt: skip
        return Container(name, sandbox, setpriv, command, self.directory / f"{name}.log")

    def _mounts(self, name: str, service: dict[str, Any]) -> list[str]:
        found = ["--hostname", name, "--ro-bind", str(self._hosts(name, service)), "/etc/hosts"]
        found += [argument for folder in ("/run", "/run/secrets") for argument in ("--perms", "0755", "--dir", folder)]
        for path in service.get("tmpfs", []):
            found += ["--perms", "1777", "--tmpfs", path]
        for volume in service.get("volumes", []):
            source, target, *options = volume.split(":")
            folder = compose_file.FOLDER / source if source.startswith("./") else self._volume(source, target)
            found += ["--ro-bind" if "ro" in options else "--bind", str(folder), target]
        for secret in service.get("secrets", []):
            file = self.directory / self.compose["secrets"][secret]["file"]
            found += ["--ro-bind", str(file), f"/run/secrets/{secret}"]
        return found

    def _volume(self, source: str, target: str) -> Path:
        folder = self.directory / "volumes" / source
        if not folder.exists():
            owner, group, mode = self.root.volume_ownership(target)
            folder.mkdir(parents=True)
            os.chown(folder, owner, group)
            folder.chmod(mode)
        return folder

    def _users(self, ours: bool) -> list[str]:
        """Gives the imitated user the name that the Dockerfile gives it. A node's PostgreSQL needs one."""
        if not ours or self.root.built is not None:
            return []
        file = self.directory / "passwd"
        file.write_text(f"txstore:x:{USER}:{USER}::/nonexistent:/usr/sbin/nologin\n")
        return ["--ro-bind", str(file), "/etc/passwd"]

    def _hosts(self, name: str, service: dict[str, Any]) -> Path:
        services = self.compose["services"]
        peers = [other for other in services if set(services[other]["networks"]) & set(service["networks"])]
        file = self.directory / f"{name}.hosts"
        file.write_text("127.0.0.1 localhost\n" + "".join(f"{self.address(other)} {other}\n" for other in peers))
        return file


def _as_user(is_real: bool) -> tuple[list[str], list[str]]:
    """Returns (sandbox options, command prefix) to run as the image's user. Without a built image, a user namespace
    imitates that user, because the files belong to whoever runs the tests."""
    if not is_real:
        return ["--unshare-user", "--uid", USER, "--gid", USER, "--cap-drop", "ALL"], []
    setpriv = [f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--bounding-set=-all", "--pdeathsig=KILL"]
    caps = [argument for name in ("SETUID", "SETGID", "SETPCAP") for argument in ("--cap-add", f"CAP_{name}")]
    return caps, ["setpriv", *setpriv, "--"]


def wait_until(what: str, pending_reason: Callable[[], str]) -> None:
    """Waits until `pending_reason` returns ""."""
    eventually(lambda: not pending_reason(), lambda: f"{what}: {pending_reason()}")


def make_secrets(directory: Path) -> None:
    """Runs secrets.sh for `directory`/secrets."""
    subprocess.run(["sh", str(ROOT / "docker" / "secrets.sh"), str(directory / "secrets")], check=True)
