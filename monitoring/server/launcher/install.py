"""Installs packages with pip and shows the progress: `python -m monitoring.server.launcher.install requirements.txt`.

pip prints each download but not each installation, so this module counts the packages in the target folder. After a
failure it shows the end of pip's output.
"""

import queue
import subprocess
import sys
import sysconfig
import threading
from collections import deque
from pathlib import Path

from monitoring.server.launcher.progress import ProgressDisplay

REFRESH_INTERVAL_S = 0.2
ERROR_TAIL_LINES = 20
# Lines with these beginnings are left out of an error report. Each of the first two announces one package.
NOISE_PREFIXES = ("Collecting ", "Requirement already satisfied: ", "  Downloading ", "  Using cached ", "WARNING: ")
INSTALLING = "Installing collected packages: "
PIP = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-color", "--progress-bar", "off"]


class PipProgress:
    """Derives pip's progress from its output, and from the packages that appear in the folder `site`."""

    def __init__(self, requirements: Path, site: Path) -> None:
        self._site = site
        self._before = self._installed(site)
        self._total = sum("==" in line for line in requirements.read_text().splitlines())
        self._collected = 0
        self._to_install = 0  # stays 0 until pip has finished downloading

    def feed(self, line: str) -> None:
        """Takes note of one line of pip's output."""
        if line.startswith(NOISE_PREFIXES[:2]):
            self._collected += 1
        elif line.startswith(INSTALLING):
            self._to_install = line.count(",") + 1

    def summary(self) -> str:
        if self._to_install:
            installed = min(self._to_install, self._installed(self._site) - self._before)
            return f"{installed} of {self._to_install} installed"
        return f"{min(self._collected, self._total)} of {self._total} downloaded"

    @staticmethod
    def _installed(site: Path) -> int:
        return sum(1 for _ in site.glob("*.dist-info"))


def install(requirements: Path, steps: ProgressDisplay) -> int:
    """Runs pip and returns its exit status."""
    progress = PipProgress(requirements, Path(sysconfig.get_path("purelib")))
    command = [*PIP, "--no-compile", "-r", str(requirements)]
    last_lines: deque[str] = deque(maxlen=ERROR_TAIL_LINES)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as pip:
        lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        threading.Thread(target=_read, args=(pip, lines), daemon=True).start()
        line: str | None = ""
        while line is not None:
            steps.show("Installing the packages", progress.summary())
            try:
                line = lines.get(timeout=REFRESH_INTERVAL_S)
            except queue.Empty:
                continue
            if line is not None:
                progress.feed(line)
                if not line.startswith(NOISE_PREFIXES):
                    last_lines.append(line)
    steps.show("Installing the packages", progress.summary())
    if pip.returncode:
        steps.print_line("pip failed, and said:\n  " + "\n  ".join(last_lines))
    else:
        steps.end()
    return pip.returncode


def _read(pip: subprocess.Popen[str], lines: queue.SimpleQueue[str | None]) -> None:
    """Queues each line of pip's output, and then None."""
    assert pip.stdout is not None, "it was asked for"
    for line in pip.stdout:
        lines.put(line.rstrip())
    lines.put(None)


if __name__ == "__main__":
    try:
        sys.exit(install(Path(sys.argv[1]), ProgressDisplay(sys.stdout)))
    except KeyboardInterrupt:
        sys.exit(130)  # as a shell reports SIGINT
