"""Names the events in a transaction's trace (nodes/recorders/trace.py).

Trace events are only for people to read. They affect no decision and may be lost. A detail is a plain value, or a tuple
of plain values in the order of DETAILS. Ids stay bytes until they are reported.
"""

from __future__ import annotations

from enum import StrEnum


class TraceEvent(StrEnum):
    """A step in the trace of a transaction. Users see the values."""

    # The gateway traces these steps.
    BEGUN = "begun"  # the attempt has its id
    SENT = "sent"  # an Execute was sent or resent to a shard
    VOTED = "voted"  # a shard voted yes
    REFUSED = "refused"  # a shard refused
    WOUNDED = "wounded"  # a shard reported that an older transaction waits for this one
    DEADLOCK = "deadlock"  # one wait of the cycle for which it is aborted; each waiter's gateway traces its own
    DECISION_REQUESTED = "decision asked"  # all votes are in, and the commit group was asked to commit
    DECIDED = "decided"  # the commit group answered
    STEP_DONE = "held"  # a shard completed a step of an interactive transaction
    FINISHED = "finished"  # the only shard, which is the commit group, reported the commit
    CONFIRMED = "confirmed"  # a shard confirmed that a read-only transaction held its locks to the end
    ANSWERED = "answered"  # the client has its answer, or the gateway tries again under another id

    # A shard's leader traces these steps.
    ARRIVED = "arrived"  # its Execute arrived
    LOCK_WAIT = "waits for a lock"
    EVALUATED = "evaluated"
    PREPARED = "prepared"  # its PrepareTxn is applied: this is the vote
    UNPREPARED = "unprepared"  # its UnprepareTxn is applied, so its deferred checks can run in steps
    IN_DOUBT = "in doubt"  # it is prepared and has no outcome, so the shard asks for one
    ENDED = "ended"  # its EndTxn is applied, which writes its rows and releases its locks
    COMMITTED = "committed"  # its CommitTxn is applied, which decides a one-shard transaction
    ABORTED = "aborted"  # its AbortTxn is applied
    RELEASED = "released"  # it only read, and released its locks after a quorum round, without an entry
    REJECTED = "turned down"  # it was aborted here without an entry

    # Every replica of a coordinator group traces this step.
    DECISION = "decision applied"  # the first DecideTxn for the id is applied


# This table names the parts of each event's detail, as users see them. "home" is the transaction's commit group.
DETAILS: dict[TraceEvent, tuple[str, ...]] = {
    TraceEvent.BEGUN: ("attempt", "home"),
    TraceEvent.SENT: ("to_node",),
    TraceEvent.VOTED: (),
    TraceEvent.REFUSED: ("cause", "winner"),
    TraceEvent.WOUNDED: ("winner",),
    TraceEvent.DEADLOCK: ("waiter", "behind", "lock", "statement", "namespaces"),  # the last one is for redaction.py
    TraceEvent.DECISION_REQUESTED: ("to_node",),
    TraceEvent.DECIDED: ("commit", "commit_ts", "reason"),
    TraceEvent.STEP_DONE: ("step",),
    TraceEvent.FINISHED: ("commit_ts",),
    TraceEvent.CONFIRMED: (),
    TraceEvent.ANSWERED: ("answer",),
    TraceEvent.ARRIVED: ("gateway",),
    TraceEvent.LOCK_WAIT: ("behind",),
    TraceEvent.EVALUATED: ("changed_rows", "error"),
    TraceEvent.PREPARED: ("epoch", "slot"),
    TraceEvent.UNPREPARED: ("epoch", "slot"),
    TraceEvent.IN_DOUBT: ("asks",),
    TraceEvent.ENDED: ("epoch", "slot", "commit", "commit_ts"),
    TraceEvent.COMMITTED: ("epoch", "slot", "commit_ts"),
    TraceEvent.ABORTED: ("epoch", "slot", "reason"),
    TraceEvent.RELEASED: (),
    TraceEvent.REJECTED: ("cause", "winner"),
    TraceEvent.DECISION: ("epoch", "slot", "commit", "commit_ts", "reason"),
}
