"""Answers late messages to a shard that has split and was then deleted (docs/architecture/cluster.md#splits).

No replica of such a shard is left, so the router sends its messages to the sender's own node, which answers them here.
The timestamp of the split is all that it needs. A transaction whose id is older may have committed there, and its
outcome has expired. One whose id is younger never ran there, because the shard took no more work.
"""

from __future__ import annotations

from typing import Any

from nodes.core.host import GATEWAY
from nodes.core.txn import messages
from nodes.core.txn.messages import Finish, RefusalCause
from nodes.replicas.interfaces import LocalNode
from txstore.protocol import ids
from txstore.protocol.requests import TxnState


def answer(node: LocalNode, shard: str, split_ts: int, sender: int, message: Any) -> None:
    """Answers a message in place of the deleted `shard`, which had split at `split_ts`.

    The shard had ended all its transactions before the split. So if a coordinator repeats the outcome of a commit, the
    shard has already applied it, and only the acknowledgement is missing.
    """
    if isinstance(message, messages.Outcome) and message.commit:
        node.to_leader(message.commit_group, messages.Acknowledge([message.txn], shard))
    elif (response := _response(shard, split_ts, message)) is not None:
        node.send(sender, GATEWAY, response)


def _response(shard: str, split_ts: int, message: Any) -> Any:
    """Returns the answer for the sender's gateway, or None if the message needs none."""
    if isinstance(message, messages.Execute):
        may_have_committed = message.finish == Finish.COMMIT and ids.time_of(message.txn) <= split_ts
        return messages.Refused(message.txn, shard, RefusalCause.RETIRED, expired=may_have_committed)
    if isinstance(message, messages.TxnStatusRequest):
        if ids.time_of(message.txn) <= split_ts:
            return messages.TxnStatusResponse(
                message.request_id, message.txn, TxnState.EXPIRED, 0, "", known_since=split_ts
            )
        return messages.TxnStatusResponse(message.request_id, message.txn, TxnState.ABORTED, 0, f"{shard} had split")
    if isinstance(message, messages.SnapshotRead):
        return messages.SnapshotRefused(message.request_id, shard, RefusalCause.RETIRED)
    if isinstance(message, messages.SequenceRequest):
        return messages.SequenceResponse(message.request_id, None)
    return messages.TableChanged(message.request_id) if isinstance(message, messages.WatchTable) else None
