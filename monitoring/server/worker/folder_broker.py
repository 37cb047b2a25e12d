"""Provides a Celery broker that needs no server. It is kombu's filesystem transport, with these fixes:

- Files are written atomically. kombu creates them first, so a worker could read an empty one.
- Messages have a checksum. A damaged one is logged and renamed to `NAME.damaged` instead of crashing the worker.
- A damaged list of an exchange's queues is set aside and rebuilt.
- A worker claims a message by renaming it within the folder. kombu moves it to the system's temporary directory.
- The folder has at most about MAX_MESSAGES files. Beyond that, as while no worker runs, the oldest ones are dropped.
"""

import fcntl
import hashlib
import logging
import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import Empty
from typing import Any

from kombu.transport import filesystem
from kombu.utils.json import dumps, loads

from txstore.config.data_dir import write_atomically

MAX_MESSAGES = 1_000

logger = logging.getLogger(__name__)


class Channel(filesystem.Channel):
    """Sends and receives messages as files in one folder, which both `data_folder_in` and `data_folder_out` name.

    A file is called `TIME_UUID.QUEUE.msg`, so the names sort in the order of sending.
    """

    _exchange_file: Callable[[str], Path]  # a method of kombu that its stubs leave out

    def _put(self, queue: str, payload: Any, **_: Any) -> None:  # type: ignore[override]  # as in kombu
        folder = Path(self.data_folder_out)
        self._evict_oldest(folder)
        # A message that expires, such as a check, needs no fsync: it would expire before its host has restarted.
        is_lasting = not payload.get("headers", {}).get("expires")
        path = folder / f"{time.time_ns():020d}_{uuid.uuid4()}.{queue}.msg"
        write_atomically(path, _with_checksum(dumps(payload)), is_durable=is_lasting)

    def _get(self, queue: str) -> Any:  # type: ignore[override]  # as in kombu
        """Removes and returns the queue's oldest message, or raises Empty."""
        folder = Path(self.data_folder_in)
        for name in sorted(os.listdir(folder)):
            if name.partition(".")[2] == f"{queue}.msg":
                # Only one worker can rename the file, so only one gets the message.
                claimed = folder / f"{name}.taken"
                try:
                    (folder / name).rename(claimed)
                    payload = loads(_verified(claimed.read_text()))
                except FileNotFoundError:
                    continue  # another worker took it, or it was dropped to make room
                except ValueError as error:
                    _quarantine(claimed, folder / f"{name}.damaged", error)
                    continue
                claimed.unlink(missing_ok=True)
                return payload
        raise Empty

    def get_table(self, exchange: str) -> list[Any]:
        """Returns the queues of an exchange. A damaged list is rebuilt from this program's declarations."""
        table = self._table(exchange)
        if table is None:
            for binding in (self.state.exchanges or {}).get(exchange, {}).get("table", []):
                self._queue_bind(exchange, *binding)
            table = self._table(exchange)
        return table or []

    def _table(self, exchange: str) -> list[Any] | None:
        """Reads the list of queues. If it is damaged, sets it aside and returns None."""
        try:
            return list(super().get_table(exchange))
        except (ValueError, TypeError) as error:
            file = self._exchange_file(exchange)
            _quarantine(file, file.with_name(f"{file.name}.damaged"), error)
            return None

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str | None, queue: str) -> None:
        with _locked(self.control_folder):
            table = self._table(exchange) or []
            binding = (routing_key or "", pattern or "", queue or "")
            if binding not in table:
                write_atomically(self._exchange_file(exchange), dumps([binding, *table]))

    def _evict_oldest(self, folder: Path) -> None:
        """Makes room for one more file, if the folder has MAX_MESSAGES.

        It deletes the oldest files, including damaged ones and those that a crashed process left behind.
        """
        names = sorted(os.listdir(folder))
        for name in names[: max(0, len(names) - MAX_MESSAGES + 1)]:
            (folder / name).unlink(missing_ok=True)  # a worker may have taken it just now


def _with_checksum(payload: str) -> str:
    """Prefixes the payload with a line that holds its checksum."""
    return f"{hashlib.sha256(payload.encode()).hexdigest()}\n{payload}"


def _verified(text: str) -> str:
    """Verifies and strips the checksum. Raises ValueError if the text is damaged."""
    payload = text.partition("\n")[2]
    if text != _with_checksum(payload):
        raise ValueError("the checksum does not match")
    return payload


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Locks the folder against other processes."""
    folder.mkdir(exist_ok=True)
    fd = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _quarantine(file: Path, target: Path, error: Exception) -> None:
    with suppress(FileNotFoundError):  # another process has already moved it
        file.replace(target)
    logger.error("%s is damaged, so it is ignored and set aside: %r", target, error)


class Transport(filesystem.Transport):
    """The transport that Celery's settings name. It differs from kombu's only by its Channel."""

    Channel = Channel
