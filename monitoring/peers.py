"""Lets the hosts of a cluster agree on who runs a job, by notes in a system table.

A *note* is one row, which hosts change by compare-and-set. It serves as the lease on a job (`has_turn`), or as a plain
message (`tell` and `read`). A host is named by the number of its first node, `settings.HOST_NODE`. That is 0 in a
cluster on one machine, which keeps no notes.

*Invariant*: ages are measured by the store's clock.
"""

from contextlib import suppress

import msgspec
from django.conf import settings

from monitoring import collect
from txstore.client import Cluster
from txstore.errors import UNDEFINED_TABLE, ConstraintViolation, ExpectationFailed, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import Reply, Request, Statement

TABLE = "txstore_system_host_notes"  # no backup has a table with the prefix txstore_system_host
TIMEOUT_S = 1.5
CREATE_TIMEOUT_S = 10.0

_CREATE = f"CREATE TABLE IF NOT EXISTS {TABLE} (name TEXT PRIMARY KEY, note TEXT NOT NULL)"
_READ = f"SELECT note FROM {TABLE} WHERE name = $1"
_INSERT = f"INSERT INTO {TABLE} VALUES ($1, $2)"
_REPLACE = f"UPDATE {TABLE} SET note = $2 WHERE name = $1 AND note = $3"
_Stored = tuple[str, list[int], float]  # the text, its hosts, and when it was written


class Note:
    """One note, as it was when this object read it from the store. All calls may raise StoreError.

    It has a `text`, the number of its writer in the list `hosts`, and its `age_s`. A missing note is empty and very
    old.
    """

    def __init__(self, name: str) -> None:
        reply = submit([Statement(_READ, [name])], _CREATE)
        self._name = name
        self._now_s = ids.time_at(reply.ts).timestamp()
        self._stored = next((text for (text,) in reply.results[0].rows), "")
        self.text, self.hosts, at_s = msgspec.json.decode(self._stored or '["", [], 0]', type=_Stored)
        self.age_s = self._now_s - at_s

    def replace(self, text: str) -> bool:
        """Gives the note a new text, with the present time and only this host. Returns False if another host has
        changed it since it was read.
        """
        params = [self._name, msgspec.json.encode([text, [settings.HOST_NODE], self._now_s]).decode()]
        write = Statement(_REPLACE, [*params, self._stored], 1) if self._stored else Statement(_INSERT, params)
        try:
            # If another host has written since the read, the UPDATE misses its one row, or the INSERT violates the key.
            submit([write], _CREATE)
        except ConstraintViolation, ExpectationFailed:
            return False
        return True


def submit(statements: list[Statement], create: str, timeout_s: float = 0, client: Cluster | None = None) -> Reply:
    """Runs one transaction on a system table, and before it the statement `create` if that table is missing.

    The defaults are TIMEOUT_S and the client of the checks. Raises StoreError.
    """
    client = client or collect.cluster()
    request = Request(statements, round((timeout_s or TIMEOUT_S) * 1000))
    try:
        return client.submit(request)
    except StoreError as error:
        if error.info.sqlstate != UNDEFINED_TABLE:
            raise
    client.execute(create, timeout=CREATE_TIMEOUT_S)
    return client.submit(request)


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
