"""Tests which results of registered databases the store keeps for the repeat of a request."""

from uuid import uuid4

import pytest

from monitoring.server.databases.transaction import MAX_STORED_BYTES, RequestBranch
from txstore.protocol.requests import Reply, Request, TxnState


class RecordingClient:
    """Commits every request, and keeps it."""

    def __init__(self) -> None:
        self.requests: list[Request] = []

    def submit(self, request: Request) -> Reply:
        self.requests.append(request)
        return Reply("", TxnState.COMMITTED, 1, 1, [], [])


@pytest.mark.parametrize(("character", "is_kept"), [("e", True), ("€", False)])
def test_the_limit_on_stored_results_counts_bytes(character: str, is_kept: bool) -> None:
    client = RecordingClient()
    branch = RequestBranch(client, 1, Request([], 1_000, key=str(uuid4())), [], [], lambda: 1.0)
    branch.results[0] = {"rows": [[character * (MAX_STORED_BYTES // 2)]]}
    branch.commit([])
    (request,) = client.requests
    (stored,) = request.statements[-1].params
    assert bool(stored) == is_kept
