"""Runs podman with its own storage in `build/containers`, which keeps the layers for the next run. It needs root.

The tests reach no registry. So the images that docker/ takes from one are made from the packages of Debian and
conda-forge, under the same names.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.support.cluster import ROOT
from tests.support.processes import die_with_parent
from tests.support.waiting import eventually

FOLDER = ROOT / "build" / "containers"
RUNTIME_FOLDER = Path("/run/txstore-containers")  # a socket needs a short path
SOCKET = RUNTIME_FOLDER / "podman.sock"
DEBIAN = "localhost/debian-root"
PYTHON_VERSION = (ROOT / ".python-version").read_text().strip()

# These settings need no systemd, and no limits above those of an ordinary process.
CONTAINERS_CONF = f"""
[containers]
default_ulimits = ["nofile=20000:20000", "nproc=4096:4096"]
[network]
network_backend = "netavark"
network_config_dir = "{FOLDER}/networks"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
"""
STORAGE_CONF = f"""
[storage]
driver = "overlay"
graphroot = "{FOLDER}/storage"
runroot = "{RUNTIME_FOLDER}"
"""
PYTHON = f"""
FROM {DEBIAN}
RUN micromamba create -y -p /opt/python -c conda-forge python={PYTHON_VERSION} && micromamba clean -y --all
ENV PATH=/opt/python/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
"""
SERVERS = f"""
FROM {DEBIAN}
RUN apt-get update && apt-get install -y --no-install-recommends redis-server prometheus prometheus-alertmanager
RUN install -d -o nobody /prometheus /alertmanager
"""
STAND_INS = {
    "redis": SERVERS,
    "prometheus": SERVERS + 'USER nobody\nENTRYPOINT ["prometheus"]',
    "alertmanager": SERVERS + 'USER nobody\nENTRYPOINT ["prometheus-alertmanager"]',
}


def run(*command: str | Path, check: bool = True, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs podman or Compose on this engine."""
    result = subprocess.run(command, env=_environment() | variables, capture_output=True, text=True)
    assert not (check and result.returncode), f"{command}\n{result.stdout[-4_000:]}\n{result.stderr[-4_000:]}"
    return result


@contextmanager
def running() -> Iterator[None]:
    """Serves Docker's API, to one test process at a time."""
    (FOLDER / "networks").mkdir(parents=True, exist_ok=True)
    RUNTIME_FOLDER.mkdir(exist_ok=True)
    with (RUNTIME_FOLDER / "tests.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        (FOLDER / "containers.conf").write_text(CONTAINERS_CONF)
        (FOLDER / "storage.conf").write_text(STORAGE_CONF)
        _make_base_images()
        SOCKET.unlink(missing_ok=True)
        command = [*die_with_parent(), "podman", "system", "service", "--time=0", f"unix://{SOCKET}"]
        with subprocess.Popen(command, env=_environment()) as service:
            try:
                eventually(SOCKET.exists, "podman's service")
                yield
            finally:
                service.terminate()


def build(name: str, dockerfile: Path, context: Path) -> None:
    options = ["--layers", "--format=docker", "--pull=never", "--network=host"]
    run("podman", "build", *options, "--tag", name, "--file", dockerfile, context)


def _environment() -> dict[str, str]:
    return {
        "PATH": f"{os.environ['PATH']}:/usr/sbin",
        "HOME": str(FOLDER),
        "CONTAINERS_CONF": str(FOLDER / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(FOLDER / "storage.conf"),
        "DOCKER_HOST": f"unix://{SOCKET}",
    }


def _make_base_images() -> None:
    if run("podman", "image", "exists", DEBIAN, check=False).returncode:
        with tempfile.TemporaryDirectory() as folder:
            subprocess.run(["sh", ROOT / "tests/e2e/debian_root.sh", f"{folder}/root"], check=True)
            run("cp", ROOT / "tests/support/quick-gcc", f"{folder}/root/usr/local/bin")
            run("tar", "-C", f"{folder}/root", "-cf", f"{folder}/root.tar", ".")
            run("podman", "import", "--change=ENV CC=quick-gcc", f"{folder}/root.tar", DEBIAN)
    services = yaml.safe_load((ROOT / "docker/compose.yaml").read_text())["services"]
    images = {services[service]["image"]: instructions for service, instructions in STAND_INS.items()}
    images[f"docker.io/library/python:{PYTHON_VERSION}-slim-bookworm"] = PYTHON
    with tempfile.TemporaryDirectory() as folder:
        dockerfile = Path(folder, "Dockerfile")
        for image, instructions in images.items():
            dockerfile.write_text(instructions)
            build(image, dockerfile, dockerfile.parent)
