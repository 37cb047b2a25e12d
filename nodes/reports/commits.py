"""Finds transactions by their commit timestamps, in the outcomes that their commit groups keep on disk.

Outcomes are ordered by transaction id. An id begins with a timestamp that precedes its commit, usually by milliseconds.
So the leader reads backwards from the last timestamp that is wanted, one short page for each request, and soon meets
the wanted commits. That saves an index by commit timestamp, which every commit would have to pay for.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodes.core.engine import StoreBlocked
from nodes.core.txn.coordinator.state_machine import Coordinator
from nodes.core.txn.participant.state_machine import Shard
from nodes.messages import NodeCommitsRequest, NodeCommitsResponse
from nodes.replicas.driver import Driver
from txstore.errors import BadRequest, ReplicaStopped, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import CommitsRequest
from txstore.protocol.requests import CommitsPage


def cursor_of(request: CommitsRequest) -> bytes:
    """Returns the id below which the page begins. Raises BadRequest for a wrong range or cursor."""
    if not 0 < request.first_ts <= request.last_ts < 1 << 63:
        raise BadRequest("first_ts and last_ts must be timestamps above 0, and first_ts must not be the later one")
    try:
        return ids.from_text(request.after) if request.after else ids.max_id_at(request.last_ts)
    except ValueError as error:
        raise BadRequest(f"after must be the `next` of a page, not {request.after[:80]!r}") from error


def of_node(driver: Driver, request: NodeCommitsRequest) -> NodeCommitsResponse:
    """Returns the page if this node leads the commit group and can read its store. A follower may lack recent
    commits."""
    group = driver.groups.get(ids.group_code(request.commit_group))
    if group is None or not group.served_epoch:
        return NodeCommitsResponse(request.request_id)
    machine = group.machine
    assert isinstance(machine, Shard | Coordinator), "a commit group is a shard or a coordinator group"
    try:
        commits, cursor = machine.state.commits_before(request.cursor)
    except ReplicaStopped, StoreBlocked:
        return NodeCommitsResponse(request.request_id)
    wanted = {ts: ids.to_text(txn) for txn, ts in commits.items() if request.first_ts <= ts <= request.last_ts}
    horizon = machine.state.watermarks.outcome_horizon
    page = CommitsPage(wanted, ids.to_text(cursor) if cursor else "", horizon)
    return NodeCommitsResponse(request.request_id, group.served_epoch, page)


def of_leader(commit_group: str, responses: Iterable[NodeCommitsResponse]) -> CommitsPage | StoreError:
    """Returns the page of the newest leader that answered, or Unavailable. A node that does not lead answers with no
    page and the epoch 0.
    """
    page = max(responses, key=lambda response: response.epoch).page
    return page if page is not None else Unavailable(f"no leader of {commit_group} listed its commits; ask again")
