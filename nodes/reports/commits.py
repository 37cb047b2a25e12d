"""Finds transactions by their commit timestamps, in the outcomes that their homes keep on disk.

Outcomes are ordered by id. An id begins with a timestamp that precedes its commit, usually by milliseconds. So the
leader reads backwards from the last timestamp that is wanted, one short page for each question. No index is needed,
which every commit would have to pay for.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodes.core.engine import StoreBlocked
from nodes.core.txn.coordinator import Coordinator
from nodes.core.txn.shard import Shard
from nodes.replicas.driver import Driver
from nodes.runtime.messages import AskNodeCommits, NodeCommitsAre
from txstore.errors import BadRequest, ReplicaStopped, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import AskCommits
from txstore.protocol.requests import Commits


def cursor_of(asked: AskCommits) -> bytes:
    """Returns the id below which the page begins. Raises BadRequest for a wrong range or cursor."""
    if not 0 < asked.first_ts <= asked.last_ts < 1 << 63:
        raise BadRequest("first_ts and last_ts must be timestamps above 0, and first_ts must not be the later one")
    try:
        return ids.from_text(asked.after) if asked.after else ids.last_of(asked.last_ts)
    except ValueError as error:
        raise BadRequest(f"after must be the `next` of a page, not {asked.after[:80]!r}") from error


def of_node(driver: Driver, asked: AskNodeCommits) -> NodeCommitsAre:
    """Returns the page if this node leads the home and can read its store. A follower may lack recent commits."""
    group = driver.groups.get(ids.group_code(asked.home))
    if group is None or not group.served_epoch:
        return NodeCommitsAre(asked.number)
    machine = group.machine
    assert isinstance(machine, Shard | Coordinator), "a home is a shard or a coordinator group"
    try:
        commits, cursor = machine.state.commits_before(asked.cursor)
    except (ReplicaStopped, StoreBlocked):
        return NodeCommitsAre(asked.number)
    wanted = {ts: ids.to_text(txn) for txn, ts in commits.items() if asked.first_ts <= ts <= asked.last_ts}
    forgotten = machine.state.marks.home if isinstance(machine, Shard) else machine.state.marks.forgotten
    page = Commits(wanted, ids.to_text(cursor) if cursor else "", forgotten)
    return NodeCommitsAre(asked.number, group.served_epoch, page)


def of_leader(home: str, answers: Iterable[NodeCommitsAre]) -> Commits | StoreError:
    """Returns the page of the newest leader that answered."""
    page = max(answers, key=lambda answer: answer.epoch).page
    return page if page is not None else Unavailable(f"no leader of {home} listed its commits; ask again")
