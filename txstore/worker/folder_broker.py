"""The broker that needs no server: kombu's transport over a folder, with repairs.

A file appears whole or not at all, also after a power loss: kombu creates it first and writes it afterwards, so that a
worker may find it empty. A message that is damaged all the same does not fit its checksum: it is set aside as
`NAME.damaged`, and the log tells of it, where Celery's worker would end. A damaged list of an exchange's queues is set
aside, too, and made anew.

A message that is taken does not leave the folder before it is deleted: kombu moves it through the system's directory
for temporary files. And the folder is bounded: while nobody takes messages, the oldest go, so that a worker that was
away for a day finds no hundred thousand of them.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import Empty
from typing import Any

from kombu.transport import filesystem
from kombu.utils.json import dumps, loads

from txstore.config.home import write_whole

MESSAGES_MAX = 1_000

logger = logging.getLogger(__name__)


class Channel(filesystem.Channel):
    """Both `data_folder_in` and `data_folder_out` name the folder. Names sort in the order of putting."""

    def _put(self, queue: str, payload: Any, **_: Any) -> None:
        folder = Path(self.data_folder_out)
        self._make_room(folder)
        write_whole(folder / f"{time.time_ns():020d}_{uuid.uuid4()}.{queue}.msg", _sealed(dumps(payload)))

    def _get(self, queue: str) -> Any:
        folder = Path(self.data_folder_in)
        for name in sorted(os.listdir(folder)):
            if name.partition(".")[2] == f"{queue}.msg":
                taken = folder / f"{name}.taken"
                try:
                    (folder / name).rename(taken)
                    payload = loads(_opened(taken.read_text()))
                except FileNotFoundError:
                    continue  # another worker was quicker, or room was made
                except ValueError as error:
                    _set_aside(taken, folder / f"{name}.damaged", error)
                    continue
                taken.unlink(missing_ok=True)
                return payload
        raise Empty

    def get_table(self, exchange: str) -> list[Any]:
        """The queues of an exchange; if their list is damaged, those that this program has declared."""
        table = self._table(exchange)
        if table is None:
            for binding in self.state.exchanges.get(exchange, {}).get("table", []):
                self._queue_bind(exchange, *binding)
            table = self._table(exchange)
        return table or []

    def _table(self, exchange: str) -> list[Any] | None:
        """None if it was damaged: it is set aside."""
        try:
            return list(super().get_table(exchange))
        except (ValueError, TypeError) as error:
            file = self._exchange_file(exchange)
            _set_aside(file, file.with_name(f"{file.name}.damaged"), error)
            return None

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        with _locked(self.control_folder):
            table, binding = self._table(exchange) or [], (routing_key or "", pattern or "", queue or "")
            if binding not in table:
                write_whole(self._exchange_file(exchange), dumps([binding, *table]))

    def _make_room(self, folder: Path) -> None:
        """What a process that died left half done goes like the oldest messages, and so does what is damaged."""
        names = sorted(os.listdir(folder))
        for name in names[: max(0, len(names) - MESSAGES_MAX + 1)]:
            (folder / name).unlink(missing_ok=True)  # a worker may have taken it just now


def _sealed(payload: str) -> str:
    """With its checksum in a line before it."""
    return f"{hashlib.sha256(payload.encode()).hexdigest()}\n{payload}"


def _opened(text: str) -> str:
    """The inverse of `_sealed`; ValueError if it is damaged."""
    payload = text.partition("\n")[2]
    if text != _sealed(payload):
        raise ValueError("the checksum is another one")
    return payload


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """One program at a time."""
    folder.mkdir(exist_ok=True)
    fd = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _set_aside(file: Path, aside: Path, error: Exception) -> None:
    with suppress(FileNotFoundError):  # another program has done so
        file.replace(aside)
    logger.error("%s is damaged, so what it asked for is not done; it is set aside: %r", aside, error)


class Transport(filesystem.Transport):
    Channel = Channel
