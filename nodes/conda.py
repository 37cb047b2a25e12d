"""Installs programs from conda-forge with py-rattler. It needs neither root nor a conda command.

A *prefix* is conda's word for the folder that holds the installed programs. *Pins* are the exact packages to install,
with their checksums. nodes/postgres/server/installation.py installs the embedded PostgreSQL in this way.

*Invariants*: a package is unpacked only if it has its checksum, and none of its scripts runs. A prefix is filled
beside its place and then renamed, so it is either complete or missing.

rattler is imported only where it is used. It is large, and a node only asks whether a prefix is complete.
"""

from __future__ import annotations

import asyncio
import fcntl
import hashlib
import os
import platform
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

CHANNEL_VARIABLE = "TXSTORE_CONDA_CHANNEL"  # the URL of a mirror, or a folder that `download` has filled
PLATFORM = "linux-64" if platform.machine() == "x86_64" else f"linux-{platform.machine()}"
PINS_FILE = f"{PLATFORM}.sha256"
STAMP_FILE = "installed"  # this file in a prefix says what is installed there
DOWNLOAD_TIMEOUT_S = 300  # for one package
# Packages are chosen for this system, so that pins do not depend on the machine that made them.
OLDEST_SYSTEM = {"__unix": "0", "__linux": "5.3", "__glibc": "2.28"}


class DownloadError(OSError):
    """A package cannot be fetched, or does not have its checksum."""


@dataclass(frozen=True)
class Package:
    """Names one archive and its checksum. Its `path` is relative to the channel, as in
    `linux-64/icu-78.3-h44b86e0_2.conda`.
    """

    sha256: str
    path: str


@dataclass(frozen=True)
class Environment:
    """Describes a set of programs to install, named by `specs` such as `postgresql=18.6`.

    The folder `pins` has a file in the format of sha256sum for each platform, which lists these packages and all that
    they need. Without such a file, the newest fitting packages are taken, with the checksums of the channel's index.
    """

    specs: tuple[str, ...]
    pins: Path | None = None

    @property
    def is_pinned(self) -> bool:
        return bool(_read_pins(self.pins))

    @property
    def digest(self) -> str:
        """Returns a short name that changes with the specs and the pins."""
        checksums = [package.sha256 for package in _read_pins(self.pins)]
        return hashlib.sha256(" ".join([PLATFORM, *self.specs, *checksums]).encode()).hexdigest()[:16]

    def is_installed(self, prefix: Path) -> bool:
        try:
            return (prefix / STAMP_FILE).read_text() == self._stamp(prefix)
        except OSError:
            return False

    def install(self, prefix: Path) -> None:
        """Makes the absolute path `prefix` hold these programs, in place of earlier ones, unless it already does.

        Raises DownloadError or another OSError, and then leaves the prefix as it was.
        """
        with _staging_folder(prefix) as staging:
            if self.is_installed(prefix):
                return
            if is_foreign(prefix):
                raise FileExistsError(f"{prefix} has files that were not installed from conda-forge: move them away")
            archives = self.download(staging / "archives")
            new = staging / "new"
            asyncio.run(_unpack(archives, new, prefix, cache=staging / "cache"))
            (new / STAMP_FILE).write_text(self._stamp(prefix))
            os.sync()  # after a power failure, the prefix could otherwise have its stamp and empty programs
            if os.path.lexists(prefix):
                prefix.rename(staging / "old")
            new.rename(prefix)

    def download(self, folder: Path) -> list[Path]:
        """Fills a folder that CHANNEL_VARIABLE can name, and returns its archives. Raises DownloadError or OSError."""
        packages = _read_pins(self.pins) or self._downloaded() or self._solve()
        archives = [_fetch(package, folder) for package in packages]
        _write_pins(folder, packages)
        return archives

    def pin(self) -> None:
        """Records the newest fitting packages for this machine's platform. Raises DownloadError."""
        assert self.pins is not None, "only an environment with a folder of pins can be pinned"
        _write_pins(self.pins, self._solve())

    def _stamp(self, prefix: Path) -> str:
        """Returns the content of STAMP_FILE. The programs contain their absolute path, so a prefix that was moved must
        be installed again.
        """
        return f"{self.digest} {prefix}\n"

    def _downloaded(self) -> list[Package]:
        """Returns the packages that an earlier `download` has saved in a local channel, or [] if the channel is not
        such a folder.

        Raises DownloadError if it was filled for other programs.
        """
        packages = _read_pins(_local_channel())
        for spec in self.specs:
            # The spec `postgresql=18.6` needs an archive such as `linux-64/postgresql-18.6-….conda`.
            start_of_name = "/" + spec.replace("=", "-")
            if packages and not any(start_of_name in package.path for package in packages):
                raise DownloadError(f"{_channel()} does not have {spec}")
        return packages

    def _solve(self) -> list[Package]:
        """Asks the channel for the newest packages that fit the specs, and all that they need. Raises DownloadError."""
        from rattler import BuildString, GenericVirtualPackage, PackageName, Version, solve

        system = [
            GenericVirtualPackage(PackageName(name), Version(version), BuildString("0"))
            for name, version in OLDEST_SYSTEM.items()
        ]
        with _raising(DownloadError, f"no packages were found for {' '.join(self.specs)} on {PLATFORM}"):
            records = asyncio.run(solve([_channel()], self.specs, virtual_packages=system))
        return [Package((record.sha256 or b"").hex(), f"{record.subdir}/{record.file_name}") for record in records]


def is_foreign(prefix: Path) -> bool:
    """Returns whether the path has something other than conda's packages, which must not be replaced."""
    return prefix.exists() and not (prefix / "conda-meta").is_dir()


def _read_pins(folder: Path | None) -> list[Package]:
    if folder is None or not (folder / PINS_FILE).exists():
        return []
    return [Package(*line.split()) for line in (folder / PINS_FILE).read_text().splitlines()]


def _write_pins(folder: Path, packages: list[Package]) -> None:
    ordered = sorted(packages, key=lambda package: package.path)
    (folder / PINS_FILE).write_text("".join(f"{package.sha256}  {package.path}\n" for package in ordered))


def _channel() -> str:
    from rattler import Channel

    return (os.environ.get(CHANNEL_VARIABLE) or Channel("conda-forge").base_url).rstrip("/")


def _local_channel() -> Path | None:
    """Returns the channel's folder, or None if the channel is on the network."""
    location = _channel().removeprefix("file://")
    return None if "://" in location else Path(location)


def _fetch(package: Package, folder: Path) -> Path:
    """Copies or downloads a package into `folder`, checks its checksum, and returns its path. Raises DownloadError."""
    from rattler import Client
    from rattler.package_streaming import download_to_path

    archive = folder / package.path
    archive.parent.mkdir(parents=True, exist_ok=True)
    source = f"{_channel()}/{package.path}"
    with tempfile.TemporaryDirectory(dir=folder) as temporary, _raising(DownloadError, f"cannot get {source}"):
        unverified = Path(temporary, archive.name)
        if local := _local_channel():
            shutil.copyfile(local / package.path, unverified)
        else:
            asyncio.run(download_to_path(Client.default_client(timeout=DOWNLOAD_TIMEOUT_S), source, unverified))
        checksum = hashlib.sha256(unverified.read_bytes()).hexdigest()
        if checksum != package.sha256:
            raise ValueError(f"its checksum is {checksum} instead of {package.sha256}")
        return unverified.rename(archive)


async def _unpack(archives: list[Path], folder: Path, prefix: Path, cache: Path) -> None:
    """Fills `folder` with programs that work once it is renamed to `prefix`."""
    from rattler import RepoDataRecord, install

    with _raising(OSError, f"cannot unpack the packages for {prefix}"):
        records = [await RepoDataRecord.from_package_archive(archive) for archive in archives]
        await install(
            records, folder, cache, alternative_target_prefix=prefix, execute_link_scripts=False, show_progress=False
        )


@contextmanager
def _raising(error_type: type[OSError], problem: str) -> Iterator[None]:
    """Translates rattler's errors, which have no common base class, and hides the password of a mirror."""
    try:
        yield
    except Exception as error:
        message = f"{problem}: {' '.join(str(error).split())}"
        if password := urlsplit(_channel()).password:
            message = message.replace(f":{password}@", ":***@")
        raise error_type(message) from None


@contextmanager
def _staging_folder(prefix: Path) -> Iterator[Path]:
    """Yields an empty folder beside the prefix, to one process at a time."""
    staging = prefix.with_name(f"{prefix.name}.partial")
    prefix.parent.mkdir(parents=True, exist_ok=True)
    lock = os.open(prefix.parent, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(staging, ignore_errors=True)  # an installation that was killed has left it
        staging.mkdir()
        try:
            yield staging
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    finally:
        os.close(lock)
