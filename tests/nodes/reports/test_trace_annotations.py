"""Tests the annotations that programs add to traces: who may add them, and that a refused message changes nothing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from nodes.messages import response_codec
from nodes.recorders.trace import TraceRecorder
from nodes.reports.trace_annotations import LAST_US, MAX_CHARACTERS
from nodes.runtime.clients import ClientHandler
from txstore.protocol import ids
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.messages import AnnotateRequest, AnnotateResponse, ErrorResponse
from txstore.protocol.requests import MAX_ANNOTATIONS, TraceAnnotation, TraceStep

CLUSTER = b"abc"
ALICE = 7
MALLORY = 8
TXN = ids.new_txn_id(5 << 16, 2, 1, 1, "c1", CLUSTER, ALICE)
ID = ids.to_text(TXN)
FOREIGN = ids.to_text(ids.new_txn_id(5 << 16, 2, 1, 1, "c1", b"xyz", ALICE))
PREPARED = TraceAnnotation(ID, 1_700_000_000_000_000, "prepared", "billing", "part 1")
COMMITTED = TraceAnnotation(ID, 1_700_000_000_000_900, "committed", "billing")


class Node:
    """A node together with one client connection."""

    is_open = True
    role = CredentialRole.CLIENT

    def __init__(self) -> None:
        self.trace = TraceRecorder(2, lambda: 1, str)
        self.responses: list[Any] = []
        gateway: Any = SimpleNamespace(host=SimpleNamespace(trace=self.trace, cluster_id=CLUSTER))
        self.clients = ClientHandler(dict, lambda: gateway, None)  # type: ignore[arg-type]

    def send(self, payload: bytes) -> None:
        self.responses.append(response_codec.decode(payload))

    def annotate(self, batch: list[TraceAnnotation], user: int = 0) -> Any:
        self.clients.receive(self, AnnotateRequest(3, batch, user=user))  # type: ignore[arg-type]
        return self.responses[-1]

    def steps(self) -> list[TraceStep]:
        return self.trace.find(TXN)[1]


@pytest.mark.parametrize("user", [0, ALICE])
def test_annotations_from_a_program_or_the_owner_become_steps_of_the_trace(user: int) -> None:
    node = Node()
    assert isinstance(node.annotate([PREPARED, COMMITTED], user), AnnotateResponse)
    assert node.steps() == [
        TraceStep(PREPARED.at_us, 0, "billing", "prepared", {"note": "part 1"}),
        TraceStep(COMMITTED.at_us, 0, "billing", "committed"),
    ]


@pytest.mark.parametrize(
    ("wrong", "user", "code", "message"),
    [
        (PREPARED, MALLORY, "forbidden", "belongs to another user"),
        (TraceAnnotation("t1", 1, "prepared", "billing"), 0, "not_found", "no such transaction"),
        (TraceAnnotation(FOREIGN, 1, "prepared", "billing"), 0, "not_found", "issued by another cluster"),
        (TraceAnnotation(ID, 0, "prepared", "billing"), 0, "bad_request", "0 is not a time"),
        (TraceAnnotation(ID, LAST_US, "prepared", "billing"), 0, "bad_request", "is not a time"),
        (TraceAnnotation(ID, 1, "", "billing"), 0, "bad_request", "must name its step and its group"),
        (TraceAnnotation(ID, 1, "prepared", ""), 0, "bad_request", "must name its step and its group"),
        (
            TraceAnnotation(ID, 1, "prepared", "billing", "x" * (MAX_CHARACTERS + 1)),
            0,
            "bad_request",
            "at most 200 characters",
        ),
    ],
)
def test_one_invalid_annotation_refuses_the_whole_message(
    wrong: TraceAnnotation, user: int, code: str, message: str
) -> None:
    node = Node()
    failed = node.annotate([PREPARED, wrong], user)
    assert isinstance(failed, ErrorResponse)
    assert (failed.request_id, failed.error.code, failed.error.outcome) == (3, code, "did_not_happen")
    assert message in failed.error.message
    assert node.steps() == []


def test_a_message_has_a_bounded_number_of_annotations() -> None:
    node = Node()
    assert isinstance(node.annotate([PREPARED] * (MAX_ANNOTATIONS + 1)), ErrorResponse)
    assert node.steps() == []
    assert isinstance(node.annotate([PREPARED] * MAX_ANNOTATIONS), AnnotateResponse)
