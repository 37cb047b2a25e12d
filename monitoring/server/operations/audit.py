"""Carries out the actions of operators, and logs each one as an `Operation`.

Changing leaders, nodes or shards requires the operators' credential. The web server lacks it, and passes such commands
to the worker (`tasks.py`). It can end a transaction itself, on behalf of the transaction's owner.

*Invariant*: an action is logged before the cluster is asked. Its outcome is added afterwards. Both need only this
host's database, from which monitoring/shared_log.py delivers the entry to the store and the other hosts. A
command that uses `record_command` or `begin_command` goes on even without that database.
"""

import getpass
import logging
from collections.abc import Callable

from django.db import DatabaseError, transaction

from monitoring import shared_log
from monitoring.server import store
from monitoring.server.accounts import actors
from monitoring.server.models import Operation, Via
from txstore.client import Cluster
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.ids import node_name
from txstore.protocol.placement import PlacementView
from txstore.protocol.requests import Leadership, NodeRemovals, TxnStatus
from txstore.protocol.workload import owner_of

logger = logging.getLogger(__name__)

# Each function below logs and makes a call of the client (txstore/client/base.py), and raises that call's errors.
# `by` is the name of the user who acts, `via` says by which way, and `timeout` is in seconds.


def transfer_leader(group: str, node: int, by: str, via: Via, timeout: float | None = None) -> Leadership:
    """Makes the node the leader of the group, and returns once it leads."""
    return logged(
        f"transfer-leader {group[:80]} {node_name(node)}",
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.transfer_leader(group, node, timeout=timeout)),
        lambda leadership: f"leads in epoch {leadership.epoch}",
    )


def add_node(node: int, by: str, via: Via, timeout: float | None = None) -> NodeRemovals:
    """Makes a node that has asked to join a member."""
    return logged(
        f"add-node {node_name(node)}",
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.add_node(node, timeout=timeout)),
        lambda _: "was added",
    )


def remove_node(node: int, fewer_replicas: bool, by: str, via: Via, timeout: float | None = None) -> NodeRemovals:
    """Begins to remove a node. With `fewer_replicas`, it does so even if too few nodes remain for all replicas."""
    return logged(
        f"remove-node {node_name(node)}{' --fewer-replicas' if fewer_replicas else ''}",
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.remove_node(node, fewer_replicas, timeout=timeout)),
        lambda nodes: describe_removal(nodes, node),
    )


def replace_node(node: int, successor: int, by: str, via: Via, timeout: float | None = None) -> NodeRemovals:
    """Begins to remove a node, whose replicas go to the member `successor`."""
    return logged(
        f"replace-node {node_name(node)} {node_name(successor)}",
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.replace_node(node, successor, timeout=timeout)),
        lambda nodes: describe_removal(nodes, node),
    )


def split_shard(shard: str, by: str, via: Via, timeout: float | None = None) -> PlacementView:
    """Orders the balancer to split a shard, and returns without waiting for the split."""
    return logged(
        f"split {shard[:80]}",
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.split_shard(shard, timeout=timeout)),
        lambda _: "is ordered",
    )


def move_replica(
    group: str, source: int, target: int, by: str, via: Via, timeout: float | None = None
) -> PlacementView:
    """Orders the balancer to move a group's replica from the node `source` to `target`, and returns without waiting."""
    return logged(
        f"move-replica {group[:80]} {node_name(source)} {node_name(target)}",
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.move_replica(group, source, target, timeout=timeout)),
        lambda _: "is ordered",
    )


def cancel_removal(node: int, by: str, via: Via, timeout: float | None = None) -> NodeRemovals:
    """Cancels the removal or replacement of a node."""
    return logged(
        f"cancel {node_name(node)}",
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.cancel_removal(node, timeout=timeout)),
        lambda _: "stays a member",
    )


def cancel_move(group: str, by: str, via: Via, timeout: float | None = None) -> PlacementView:
    """Cancels the running move or split of a group, and returns once it has ended."""
    return logged(
        f"cancel {group[:80]}",
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.cancel_move(group, timeout=timeout)),
        lambda _: "is cancelled",
    )


def configure_balancer(changes: dict[str, int], by: str, via: Via, timeout: float | None = None) -> PlacementView:
    """Changes settings of the balancer. The keys of `changes` are fields of BalancerSettings."""
    return logged(
        " ".join(["balancer", *(f"{name}={value}" for name, value in changes.items())])[:200],
        by,
        via,
        lambda: _as_operator(lambda cluster: cluster.configure_balancer(timeout, **changes)),
        lambda _: "is set",
    )


def resolve(id: str, by: str, via: Via, timeout: float | None = None) -> TxnStatus:
    """Ends the doubt about a transaction by a fence: its commit group returns the decision, and decides abort if there
    is none yet.
    """
    return logged(
        f"resolve {id[:80]}",
        by,
        via,
        lambda: _for_owner(id).fence(id, timeout=timeout),
        lambda status: status.state,  # the reason may quote rows, which not every reader of this log may see
    )


def roll_back(id: str, by: str, via: Via, timeout: float | None = None) -> None:
    """Rolls back another user's open transaction."""
    logged(
        f"roll-back {id[:80]}",
        by,
        via,
        lambda: _for_owner(id).attach(id, timeout=timeout).rollback(),
        lambda _: "is rolled back",
    )


def cancel(id: str, by: str, via: Via) -> bool:
    """Ends another user's transaction or read. Returns False if it had already finished."""
    return logged(
        f"end {id[:80]}",
        by,
        via,
        lambda: _for_owner(id).cancel(id),
        lambda is_ended: "was ended" if is_ended else "had already finished",
    )


def describe_removal(nodes: NodeRemovals, node: int) -> str:
    """Describes the state of a node that is being removed."""
    if node in nodes.removed:
        return "is gone"
    successor = nodes.leaving.get(node, 0)
    return f"leaves, {node_name(successor) if successor else 'any node with room'} takes its place"


def _as_operator[T](action: Callable[[Cluster], T]) -> T:
    with store.operator_client() as cluster:
        return action(cluster)


def _for_owner(id: str) -> Cluster:
    """Returns a client that acts on behalf of the transaction's owner, whose number is part of the id."""
    return store.cluster().on_behalf_of(owner_of(id))


def record_command(what: str, outcome: TxnOutcome, message: str) -> None:
    """Logs a command that has ended."""
    _try_to_save(Operation(by=getpass.getuser(), via=Via.COMMAND, what=what, outcome=outcome, message=message))


def begin_command(what: str) -> Callable[[TxnOutcome, str], None]:
    """Logs a command that is about to run. Returns the function that adds its outcome and a message.

    The message of a failure must not have its error, which may quote rows that not every reader of the log may see.
    """
    row = Operation(by=getpass.getuser(), via=Via.COMMAND, what=what)
    _try_to_save(row)

    def end(outcome: TxnOutcome, message: str) -> None:
        row.outcome = outcome
        row.message = message
        _try_to_save(row)

    return end


def _try_to_save(row: Operation) -> None:
    try:
        row.save()
    except DatabaseError as error:
        logger.warning("the audit log lacks `%s`: %s", row, error)


def logged[T](what: str, by: str, via: Via, action: Callable[[], T], message: Callable[[T], str]) -> T:
    """Logs an action under the text `what`, runs it, and returns its result. `message` describes that result for the
    log.

    A StoreError is logged with its outcome, and raised again. After a crash or any other error, the outcome stays
    "asked".
    """
    row = Operation.objects.create(by=by, via=via, address=actors.current().address, what=what)
    try:
        result = action()
    except StoreError as error:
        row.outcome = error.info.outcome
        row.message = str(error)
        raise
    else:
        row.message = message(result)
        row.outcome = TxnOutcome.HAPPENED
        return result
    finally:
        try:
            row.save(update_fields=["outcome", "message"])
        except DatabaseError:  # the caller still gets the cluster's answer
            logger.exception("the outcome of %s could not be logged: %s, %s", what, row.outcome, row.message)
        # The worker would deliver it too, but this host may be the one that is about to be switched off.
        transaction.on_commit(shared_log.catch_up, robust=True)
