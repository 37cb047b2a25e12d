"""Opens archives as the settings say: it decides where the backups go, and which key they get.

Without TXSTORE_BACKUPS they go to the *local archive* in the data directory. Like the data beside it, that is not
encrypted. An archive in S3 is encrypted unless the operator declines. One that was begun without a key keeps its plain
files until they expire.

*Invariants*: a key is generated only where one file serves all programs of the cluster, and it is never replaced. It
opens only those plain files that are older than itself, whatever the archive holds later.
"""

import hashlib
import os
import secrets
import tempfile
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from django.conf import settings

from monitoring.server.backups.archive import ID, Archive, BackupError, Segment, until_of
from monitoring.server.backups.quota import Quota
from monitoring.server.backups.storage import S3_SCHEME, check_storage
from txstore.config.data_dir import DataDirError, Host, sync
from txstore.protocol import ids

# Each local archive copies all commits of the cluster, so a large cluster cannot afford one on every host.
MAX_LOCAL_ARCHIVES = 3
KEY_ADVICE = "set TXSTORE_BACKUP_KEY to the output of `openssl rand -hex 32`, or to none if you want no encryption"
NEW_PLACE_ADVICE = ". If the archive has plain files, a key of your own needs a new place in TXSTORE_BACKUPS"
MAX_CLOCK_LEAD = timedelta(minutes=1)  # of the cluster's timestamps over this machine's clock


def location() -> str:
    """Returns the place of this host's continuous backups, or "" if it has none."""
    if settings.BACKUPS.is_off:
        return ""
    # The first host need not wait until it is listed.
    is_keeper = not settings.HOST or settings.HOST.node == 1 or settings.HOST in _keepers()
    return settings.BACKUPS.location or (str(settings.DATA_DIR.local_backups) if is_keeper else "")


def is_local(place: str) -> bool:
    return place == str(settings.DATA_DIR.local_backups)


def quota(place: str) -> Quota | None:
    """Returns the limit on the size of an archive, which only the local one has."""
    return Quota(Path(place), settings.BACKUPS.local_mb) if is_local(place) else None


def key(place: str) -> str:
    """Returns the key of the archive at this place, or "" if it has none."""
    if _lacks_own_key(place):
        with suppress(FileNotFoundError):
            return _key_file(place).read_text().strip()
    return "" if is_local(place) else str(settings.BACKUPS.key)


def open_for_reading(place: str) -> Archive:
    return Archive(place, key(place))


def open_for_writing(place: str) -> Archive:
    """Opens an archive, and gives it a key if it is in S3 and has none. Raises BackupError or OSError."""
    archive = open_for_reading(place)
    if archive.key or not _lacks_own_key(place):
        return archive
    plain_ends = _plain_ends(archive)
    if not can_generate_keys():
        raise BackupError(f"an archive in S3 needs a key: {KEY_ADVICE}{NEW_PLACE_ADVICE if plain_ends else ''}")
    settings.DATA_DIR.require_owner()
    new_key = secrets.token_hex(32)
    if plain_ends:  # this comes first, so that no crash leaves a key that cannot open the archive
        Archive(place, new_key).record_plain_ends(plain_ends)
    _save_key(_key_file(place), new_key)
    return open_for_reading(place)


def check() -> None:
    """Raises DataDirError unless an archiver could write to the place in TXSTORE_BACKUPS, if that is set."""
    if place := settings.BACKUPS.location:
        try:
            check_storage(place)
            open_for_writing(place)
        except (BackupError, OSError) as error:
            raise DataDirError(f"The backups cannot be kept in {place}: {error}.") from error


def can_generate_keys() -> bool:
    return settings.DATA_DIR.exists() and not settings.HOST


def key_warning(place: str) -> str:
    """Says what the operator must still do about the key of an archive, or returns ""."""
    if not _lacks_own_key(place):
        return ""
    if _key_file(place).exists():
        return (
            f"{place} is encrypted with a generated key, which is only in {_key_file(place)}. Nobody can restore the"
            " archive without it: keep a copy away from this machine, and then give it in TXSTORE_BACKUP_KEY"
        )
    return f"no backups are made, because {place} has no key: {KEY_ADVICE}{NEW_PLACE_ADVICE}"


def note() -> str:
    """Says what the operator must know about the place of the continuous backups, or returns ""."""
    if settings.BACKUPS.is_off:
        return "continuous backups are off"
    if not (place := location()):
        hosts = ", ".join(host.address for host in _keepers()) or "the first hosts"
        where = f"the data directories of {hosts}"
        return f"the backups are only in {where}, and do not survive these hosts: set TXSTORE_BACKUPS to another place"
    if is_local(place):
        return f"the backups are in {place}, and do not survive this host: set TXSTORE_BACKUPS to another place"
    return key_warning(place)


def _keepers() -> list[Host]:
    """Returns the hosts that keep a local archive, which are the oldest."""
    return list(settings.DATA_DIR.hosts()[:MAX_LOCAL_ARCHIVES])


def _lacks_own_key(place: str) -> bool:
    """Returns whether an archive should be encrypted, but the operator has neither given a key nor declined."""
    return place.startswith(S3_SCHEME) and not settings.BACKUPS.key and not settings.BACKUPS.declines_key


def _plain_ends(archive: Archive) -> dict[str, int]:
    """Returns where each timeline of an archive without a key ends. Raises BackupError if it is encrypted."""
    # A file whose name lies in the future must not make room for later forgeries.
    latest = ids.timestamp_at(datetime.now(UTC) + MAX_CLOCK_LEAD)
    ends = {}
    for timeline in archive.timelines():
        timeline.find(ID, str)
        inventory = timeline.inventory()
        if inventory.files:
            timeline.find(max(inventory.files.values(), key=until_of), Segment)
        ends[timeline.cluster] = max(1, min(inventory.end, latest))
    return ends


def _key_file(place: str) -> Path:
    bucket, _, prefix = place.removeprefix(S3_SCHEME).partition("/")
    digest = hashlib.sha256(os.fsencode(prefix.strip("/"))).hexdigest()
    return Path(settings.DATA_DIR.backup_keys, f"{bucket}-{digest[:8]}")


def _save_key(file: Path, new_key: str) -> None:
    """Durably creates the file with the key, unless another process is first."""
    file.parent.mkdir(mode=0o700, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=file.parent) as temporary, suppress(FileExistsError):
        print(new_key, file=temporary, flush=True)
        os.fsync(temporary.fileno())
        os.link(temporary.name, file)
    sync(file.parent)
    sync(file.parent.parent)
