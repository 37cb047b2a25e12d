"""Names the anomalies, and the isolation level that each one violates.

The names that begin with G are Adya's (1999), and most others are Elle's. MEANINGS explains each of them.
"""

from dataclasses import dataclass
from enum import StrEnum

from monitoring.selfcheck.checker.history import HistoryTxn


class AnomalyKind(StrEnum):
    """A way in which a history violates isolation. MEANINGS explains each, and those with a G have Adya's names."""

    G0 = "G0"
    G1A = "G1a"
    G1B = "G1b"
    G1C = "G1c"
    G_SINGLE = "G-single"
    G_NONADJACENT = "G-nonadjacent"
    G2_ITEM = "G2-item"
    G2 = "G2"
    INTERNAL = "internal"
    DUPLICATE = "duplicate-elements"
    INCOMPATIBLE = "incompatible-order"
    GARBAGE = "garbage-read"
    LOST_UPDATE = "lost-update"
    BROKEN_INVARIANT = "broken-invariant"  # a workload finds this one, not the checker


# A name gets a suffix if its cycle needs the order of one client's transactions, or the order in real time.
PROCESS_SUFFIX = "-process"
REALTIME_SUFFIX = "-realtime"

MEANINGS = {
    AnomalyKind.G0: "transactions overwrote each other in turn",
    AnomalyKind.G1A: "a transaction read an aborted write",
    AnomalyKind.G1B: "a transaction read another one's intermediate write",
    AnomalyKind.G1C: "information flowed in a circle",
    AnomalyKind.G_SINGLE: "one read is older than something else that its transaction depends on",
    AnomalyKind.G_NONADJACENT: "several reads are older than what others of the cycle saw, as in a long fork",
    AnomalyKind.G2_ITEM: "transactions did not see each other's writes, as in write skew",
    AnomalyKind.G2: "transactions did not see each other's rows when they looked for them by a predicate",
    AnomalyKind.INTERNAL: "a transaction did not read what it had itself written or read",
    AnomalyKind.DUPLICATE: "a list has an element twice",
    AnomalyKind.INCOMPATIBLE: "a list was read in two orders",
    AnomalyKind.GARBAGE: "a value was read but never written",
    AnomalyKind.BROKEN_INVARIANT: "an invariant of all serial executions was broken",
    AnomalyKind.LOST_UPDATE: "several transactions read the same version and all replaced it",
}
RULES_OUT = {
    AnomalyKind.G0: "read uncommitted",
    AnomalyKind.DUPLICATE: "read uncommitted",
    AnomalyKind.INCOMPATIBLE: "read uncommitted",
    AnomalyKind.GARBAGE: "read uncommitted",
    AnomalyKind.INTERNAL: "read uncommitted",
    AnomalyKind.G1A: "read committed",
    AnomalyKind.G1B: "read committed",
    AnomalyKind.G1C: "read committed",
    AnomalyKind.LOST_UPDATE: "snapshot isolation",
    AnomalyKind.BROKEN_INVARIANT: "serializable",
    AnomalyKind.G_SINGLE: "snapshot isolation",
    AnomalyKind.G_NONADJACENT: "snapshot isolation",
    AnomalyKind.G2_ITEM: "repeatable read",
    AnomalyKind.G2: "serializable",
}


@dataclass(frozen=True)
class Anomaly:
    """One violation of strict serializability, with its proof.

    `name` is an AnomalyKind, optionally with PROCESS_SUFFIX or REALTIME_SUFFIX. `message` is the evidence in several
    lines. `transactions` are those involved, in the order of the cycle if there is one.
    """

    name: str
    message: str
    transactions: tuple[HistoryTxn, ...]

    @property
    def kind(self) -> AnomalyKind:
        return AnomalyKind(self.name.removesuffix(PROCESS_SUFFIX).removesuffix(REALTIME_SUFFIX))

    @property
    def rules_out(self) -> str:
        """Returns the weakest isolation level that the history violates."""
        if self.name.endswith(REALTIME_SUFFIX):
            return "strict serializable"
        if self.name.endswith(PROCESS_SUFFIX):
            return "strong session serializable"
        return RULES_OUT[self.kind]

    def __str__(self) -> str:
        return f"{self.name}: {MEANINGS[self.kind]}; so it is not {self.rules_out}.\n{self.message}"


def anomaly(name: str, message: str, *transactions: HistoryTxn) -> Anomaly:
    """Builds an anomaly whose message is followed by each transaction's operations."""
    return Anomaly(name, "\n".join([message, *(f"  {txn.describe()}" for txn in transactions)]), transactions)
