"""Lets the hosts of a cluster agree on who runs a job and who sends a notification, by notes in a system table.

*Invariants*: a host leaves a notification out only if another one has noted that the receiver accepted it. Each such
delivery covers at most one notification of each host. Without the store, every host sends. Ages are measured by the
store's clock. A cluster that `init` has not created keeps no notes.
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

import msgspec
from django.conf import settings

from monitoring import collect
from txstore.errors import UNDEFINED_TABLE, ConstraintViolation, ExpectationFailed, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import Reply, Request, Statement

TABLE = "txstore_system_host_notes"  # no backup has a table with the prefix txstore_system_host
TIMEOUT_S = 1.5
CREATE_TIMEOUT_S = 10.0
SENDER_WAIT_S = 3.0
POLL_S = 0.2
SAME_EVENT_S = 90.0  # a mail may wait for a minute

_CREATE = f"CREATE TABLE IF NOT EXISTS {TABLE} (name TEXT PRIMARY KEY, note TEXT NOT NULL)"
_READ = f"SELECT note FROM {TABLE} WHERE name = $1"
_INSERT = f"INSERT INTO {TABLE} VALUES ($1, $2)"
_REPLACE = f"UPDATE {TABLE} SET note = $2 WHERE name = $1 AND note = $3"


class Note:
    """Reads a note: its `text`, the `hosts` that it is about, and its age. All calls may raise StoreError."""

    def __init__(self, name: str) -> None:
        reply = _run(Statement(_READ, [name]))
        self._name = name
        self._now_s = ids.time_at(reply.ts).timestamp()
        self._stored = next((text for (text,) in reply.results[0].rows), "")
        self.text, self.hosts, self._at_s = msgspec.json.decode(self._stored) if self._stored else ("", [], 0.0)
        self.age_s = self._now_s - self._at_s

    def replace(self, text: str) -> bool:
        """Makes it a new note of this host. Returns False if another host has changed it since it was read."""
        return self._write(text, [settings.HOST_NODE], self._now_s)

    def sign(self) -> bool:
        """Adds this host to `hosts`, and returns as `replace` does."""
        return self._write(self.text, [*self.hosts, settings.HOST_NODE], self._at_s)

    def _write(self, *fields: object) -> bool:
        params = [self._name, msgspec.json.encode(fields).decode()]
        try:
            _run(Statement(_REPLACE, [*params, self._stored], 1) if self._stored else Statement(_INSERT, params))
        except (ConstraintViolation, ExpectationFailed):
            return False
        return True


def _run(statement: Statement) -> Reply:
    request = Request([statement], round(TIMEOUT_S * 1000))
    try:
        return collect.cluster().submit(request)
    except StoreError as error:
        if error.info.sqlstate != UNDEFINED_TABLE:
            raise
    collect.cluster().execute(_CREATE, timeout=CREATE_TIMEOUT_S)
    return collect.cluster().submit(request)


def _can_agree() -> bool:
    """Saves the timeouts while the store is known to be down."""
    status = collect.status().status if settings.HOST_NODE else None
    return status is not None and bool(status["groups"]) and all(each["leader"] for each in status["groups"])


def read(name: str) -> Note | None:
    """Returns None if there is no such note, or the store does not answer."""
    with suppress(StoreError):
        if _can_agree() and (note := Note(name)).text:
            return note
    return None


def tell(name: str, text: str) -> None:
    """Leaves a note for the other hosts, if the store answers."""
    with suppress(StoreError):
        while _can_agree() and not Note(name).replace(text):
            pass


def has_turn(job: str, lease_s: float) -> bool:
    """Returns whether this host should run a job that needs the store. It keeps the job for as long as it asks again
    within two thirds of `lease_s`."""
    if not settings.HOST_NODE:
        return True
    with suppress(StoreError):
        if _can_agree():
            note = Note(f"turn {job}")
            if note.hosts == [settings.HOST_NODE]:
                return note.age_s < lease_s / 3 or note.replace(job)
            return note.age_s > lease_s and note.replace(job)
    return False


@contextmanager
def sending(news: Mapping[str, str]) -> Iterator[set[str]]:
    """Takes the new state of each topic. Yields the topics that no other host has reported, which the block must send.
    It waits a little for a host that is sending."""
    ours = set(news)
    claimed = []
    deadline = time.monotonic() + SENDER_WAIT_S
    with suppress(StoreError):
        for topic in sorted(news) if news and _can_agree() else ():  # in one order, so that no two wait for each other
            if _claim(topic, news[topic], deadline):
                claimed.append(topic)
            else:
                ours.remove(topic)
    outcome = "failed"
    try:
        yield ours
        outcome = "sent"
    finally:
        for topic in claimed:
            tell(topic, f"{outcome} {news[topic]}")


def _claim(topic: str, state: str, deadline: float) -> bool:
    while True:
        note = Note(topic)
        is_of_others = settings.HOST_NODE not in note.hosts and note.age_s < SAME_EVENT_S
        if is_of_others and note.text == f"sent {state}":
            if note.sign():
                return False
        elif is_of_others and note.text.startswith("sending") and time.monotonic() < deadline:
            time.sleep(POLL_S)
        elif note.replace(f"sending {state}"):
            return True
