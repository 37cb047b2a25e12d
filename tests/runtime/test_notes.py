"""Tests the notes that programs add to traces: who may add them, and that a refused message changes nothing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from nodes.reports.notes import LAST_US, MAX_CHARACTERS
from nodes.reports.trace import Trace
from nodes.runtime.clients import Clients
from nodes.runtime.messages import answers
from txstore.protocol import ids
from txstore.protocol.credentials import CLIENT
from txstore.protocol.messages import Failed, KeepNotes, NotesKept
from txstore.protocol.requests import MAX_NOTES, Note, Step

CLUSTER, ALICE, MALLORY = b"abc", 7, 8
TXN = ids.mint(5 << 16, 2, 1, 1, "c1", CLUSTER, ALICE)
ID = ids.to_text(TXN)
FOREIGN = ids.to_text(ids.mint(5 << 16, 2, 1, 1, "c1", b"xyz", ALICE))
PREPARED = Note(ID, 1_700_000_000_000_000, "prepared", "billing", "part 1")
COMMITTED = Note(ID, 1_700_000_000_000_900, "committed", "billing")


class Node:
    """A node together with one client connection."""

    is_open, role = True, CLIENT

    def __init__(self) -> None:
        self.trace = Trace(2, lambda: 1)
        self.told: list[Any] = []
        gateway: Any = SimpleNamespace(surroundings=SimpleNamespace(trace=self.trace, cluster_id=CLUSTER))
        self.clients = Clients(dict, lambda: gateway, None)  # type: ignore[arg-type]

    def send(self, payload: bytes) -> None:
        self.told.append(answers.decode(payload))

    def keep(self, notes: list[Note], user: int = 0) -> Any:
        self.clients.receive(self, KeepNotes(3, notes, user=user))  # type: ignore[arg-type]
        return self.told[-1]

    def steps(self) -> list[Step]:
        return self.trace.find(TXN)[1]


@pytest.mark.parametrize("user", [0, ALICE])
def test_notes_from_a_program_or_the_owner_become_steps_of_the_trace(user: int) -> None:
    node = Node()
    assert isinstance(node.keep([PREPARED, COMMITTED], user), NotesKept)
    assert node.steps() == [
        Step(PREPARED.at_us, 0, "billing", "prepared", {"note": "part 1"}),
        Step(COMMITTED.at_us, 0, "billing", "committed"),
    ]


@pytest.mark.parametrize(
    ("wrong", "user", "code", "words"),
    [
        (PREPARED, MALLORY, "forbidden", "belongs to another user"),
        (Note("t1", 1, "prepared", "billing"), 0, "not_found", "no such transaction"),
        (Note(FOREIGN, 1, "prepared", "billing"), 0, "not_found", "minted by another cluster"),
        (Note(ID, 0, "prepared", "billing"), 0, "bad_request", "0 is not a time"),
        (Note(ID, LAST_US, "prepared", "billing"), 0, "bad_request", "is not a time"),
        (Note(ID, 1, "", "billing"), 0, "bad_request", "must name its step and its group"),
        (Note(ID, 1, "prepared", ""), 0, "bad_request", "must name its step and its group"),
        (Note(ID, 1, "prepared", "billing", "x" * (MAX_CHARACTERS + 1)), 0, "bad_request", "at most 200 characters"),
    ],
)
def test_one_invalid_note_refuses_the_whole_message(wrong: Note, user: int, code: str, words: str) -> None:
    node = Node()
    failed = node.keep([PREPARED, wrong], user)
    assert isinstance(failed, Failed)
    assert (failed.number, failed.error.code, failed.error.outcome) == (3, code, "did_not_happen")
    assert words in failed.error.message
    assert node.steps() == []


def test_a_message_has_a_bounded_number_of_notes() -> None:
    node = Node()
    assert isinstance(node.keep([PREPARED] * (MAX_NOTES + 1)), Failed)
    assert node.steps() == []
    assert isinstance(node.keep([PREPARED] * MAX_NOTES), NotesKept)
