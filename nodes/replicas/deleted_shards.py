"""Answers late messages to a shard that has split and was then deleted (docs/architecture/21-splits.md).

No replica of such a shard is left, so each node answers its own messages. The timestamp of the split is all that it
needs: an older transaction's outcome has expired, and a younger one never ran there.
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

    The shard had ended all its transactions before the split, so a commit only needs its acknowledgement. It has
    forgotten their outcomes.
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
