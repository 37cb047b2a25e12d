"""Lets the hosts of a cluster agree on who runs a job and who sends a notification, by notes in a system table.

Every host runs its own checks, so all of them notice the same fault. A *note* is one row, which hosts change by
compare-and-set. It serves as the lease on a job (`has_turn`), as the claim to a notification (`sending`), or as a plain
message (`tell` and `read`). A host is named by the number of its first node, `settings.HOST_NODE`. That is 0 in a
cluster on one machine, which keeps no notes.

For example, n2 fails, and the hosts 1 and 3 both want to mail it. Host 1 notes "sending fail", mails, and notes "sent
fail". Host 3 waits for that, *signs* the note by adding its number, and sends nothing. If n2 fails again, the signed
note no longer excuses host 3.

*Invariants*: a host leaves a notification out only if another one has noted that the receiver accepted it. Without the
store, every host sends. Ages are measured by the store's clock.
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from enum import StrEnum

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
# An older note is about another event. This exceeds the minute that a mail may wait (GROUP_INTERVAL in alerts/mail.py).
SAME_EVENT_S = 90.0

_CREATE = f"CREATE TABLE IF NOT EXISTS {TABLE} (name TEXT PRIMARY KEY, note TEXT NOT NULL)"
_READ = f"SELECT note FROM {TABLE} WHERE name = $1"
_INSERT = f"INSERT INTO {TABLE} VALUES ($1, $2)"
_REPLACE = f"UPDATE {TABLE} SET note = $2 WHERE name = $1 AND note = $3"


class Delivery(StrEnum):
    """How far a host has come with a notification. It is the first word of the note about its topic."""

    SENDING = "sending"
    SENT = "sent"
    FAILED = "failed"


class Note:
    """One note, as it was when this object read it from the store. All calls may raise StoreError.

    It has a `text`, the numbers of the `hosts` that wrote or signed it, and its `age_s`. A missing note is empty and
    very old.
    """

    def __init__(self, name: str) -> None:
        reply = _run(Statement(_READ, [name]))
        self._name = name
        self._now_s = ids.time_at(reply.ts).timestamp()
        self._stored = next((text for (text,) in reply.results[0].rows), "")
        self.text, self.hosts, self._at_s = msgspec.json.decode(self._stored) if self._stored else ("", [], 0.0)
        self.age_s = self._now_s - self._at_s

    def replace(self, text: str) -> bool:
        """Gives the note a new text, with the present time and only this host. Returns False if another host has
        changed it since it was read.
        """
        return self._write(text, [settings.HOST_NODE], self._now_s)

    def sign(self) -> bool:
        """Adds this host to `hosts`. Returns False if another host has changed the note since it was read."""
        return self._write(self.text, [*self.hosts, settings.HOST_NODE], self._at_s)

    def _write(self, *fields: object) -> bool:
        params = [self._name, msgspec.json.encode(fields).decode()]
        try:
            # If another host has written since the read, the UPDATE misses its one row, or the INSERT violates the key.
            _run(Statement(_REPLACE, [*params, self._stored], 1) if self._stored else Statement(_INSERT, params))
        except (ConstraintViolation, ExpectationFailed):
            return False
        return True


def _run(statement: Statement) -> Reply:
    """Runs one statement, and creates the table first if it is missing."""
    request = Request([statement], round(TIMEOUT_S * 1000))
    try:
        return collect.cluster().submit(request)
    except StoreError as error:
        if error.info.sqlstate != UNDEFINED_TABLE:
            raise
    collect.cluster().execute(_CREATE, timeout=CREATE_TIMEOUT_S)
    return collect.cluster().submit(request)


def _can_agree() -> bool:
    """Returns whether this is a host of a cluster in which every group has a leader.

    Callers ask first, which saves the timeouts while the store is known to be down.
    """
    status = collect.status().status if settings.HOST_NODE else None
    return status is not None and bool(status["groups"]) and all(group["leader"] for group in status["groups"])


def read(name: str) -> Note | None:
    """Returns the note with this name, or None if there is none or the store does not answer."""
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
    """Returns whether this host should run a job that needs the store.

    A host takes the job over if nobody has renewed its lease for `lease_s`. It keeps the job for as long as it asks
    again within two thirds of that time. While the store is down, no host gets the job, unless the cluster is on one
    machine.
    """
    if not settings.HOST_NODE:
        return True
    with suppress(StoreError):
        if _can_agree():
            note = Note(f"turn {job}")
            if note.hosts == [settings.HOST_NODE]:
                # This host has the lease, and renews it after a third of its time.
                return note.age_s < lease_s / 3 or note.replace(job)
            return note.age_s > lease_s and note.replace(job)
    return False


@contextmanager
def sending(news: Mapping[str, str]) -> Iterator[set[str]]:
    """Yields the topics that no other host has reported, which the `with` block must send.

    `news` has the new state of each topic. It waits a little for a host that is sending. Afterwards it notes for the
    others whether the block has succeeded.
    """
    ours = set(news)
    claimed = []
    deadline = time.monotonic() + SENDER_WAIT_S
    with suppress(StoreError):
        # All hosts claim in the same order, so that no two wait for each other.
        for topic in sorted(news) if news and _can_agree() else ():
            if _claim(topic, news[topic], deadline):
                claimed.append(topic)
            else:
                ours.remove(topic)
    outcome = Delivery.FAILED
    try:
        yield ours
        outcome = Delivery.SENT
    finally:
        for topic in claimed:
            tell(topic, f"{outcome} {news[topic]}")


def _claim(topic: str, state: str, deadline: float) -> bool:
    """Returns True after noting that this host sends the topic, or False if another host has sent this state.

    While another host is sending, it waits until the monotonic time `deadline`, and then takes over.
    """
    while True:
        note = Note(topic)
        is_of_others = settings.HOST_NODE not in note.hosts and note.age_s < SAME_EVENT_S
        if is_of_others and note.text == f"{Delivery.SENT} {state}":
            # The signature uses the delivery up, so it cannot cover a later notification of this host too.
            if note.sign():
                return False
        elif is_of_others and note.text.startswith(Delivery.SENDING) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        elif note.replace(f"{Delivery.SENDING} {state}"):
            return True
