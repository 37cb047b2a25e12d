"""Checks all answers under client keys, both while their records are kept and when they expire.

*Invariants checked*:
- At most one request commits under a key, until its record expires after the promised time.
- A repeat gets the same answer as the request that committed.
- A request that began after the commit was acknowledged never hears "did not happen", unless the answer limits
  itself to the time after that commit.
- After a fence, nothing commits for as long as was promised to the last client that fenced.
"""

from __future__ import annotations

from itertools import pairwise

from tests.sim.keyed import Family, Question
from tests.sim.operations import Operation
from tests.sim.timeline import MS
from tests.sim.truth import Truth, demand
from txstore.errors import DID_NOT_HAPPEN, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import ABORTED, COMMITTED, EXPIRED, Fate, Reply

KEYS = "16 client keys"


def check(truth: Truth, families: list[Family], kept_ms: int) -> None:
    for family in families:
        _FamilyCheck(truth, family, kept_ms).run()


class _FamilyCheck:
    def __init__(self, truth: Truth, family: Family, kept_ms: int) -> None:
        self.truth, self.family, self.kept_ms = truth, family, kept_ms
        # All commits under the key, oldest first, as (commit_ts, id, operation).
        self.commits = sorted(
            (truth.committed[txn], txn, operation)
            for operation in family.operations
            for txn in operation.txns
            if txn in truth.committed
        )  # fmt: skip

    def run(self) -> None:
        for (earlier, _, _), (_, again, _) in pairwise(self.commits):
            is_kept = self.truth.is_younger(earlier, self.kept_ms, self.truth.committed_at[again])
            self._demand(not is_kept, "is committed twice while its record is kept")
        for operation in self.family.operations:
            self._check_operation(operation)
        for question in self.family.questions:
            self._check_question(question)

    def _demand(self, holds: bool, words: str) -> None:
        demand(holds, KEYS, f"{self.family.key} {words}")

    def _told_before(self, moment: int) -> list[int]:
        """Returns the timestamps of the commits that were acknowledged before `moment`."""
        return [ts for ts, _, owner in self.commits if isinstance(owner.told, Reply) and owner.told_at < moment]

    # -- requests

    def _check_operation(self, operation: Operation) -> None:
        told = operation.told
        if isinstance(told, Reply):
            self._check_reply(operation, told)
        elif isinstance(told, StoreError) and told.info.outcome == DID_NOT_HAPPEN:
            self._check_refusal(operation, told)

    def _check_reply(self, operation: Operation, told: Reply) -> None:
        name = f"operation {operation.number}"
        owners = [owner for ts, txn, owner in self.commits if (ids.to_text(txn), ts) == (told.id, told.commit_ts)]
        self._demand(len(owners) == 1, f"{name} got the commit {told.id}, which is not in the log")
        (owner,) = owners
        self._demand(told.repeated == (operation is not owner), f"{name}: the flag `repeated` is wrong")
        self._demand(operation.steps == owner.steps, f"{name}: a different request was treated as a repeat")
        if told.repeated and isinstance(owner.told, Reply) and not told.results_lost:
            self._demand(told.results == owner.told.results, f"{name}: a repeat got different results")

    def _check_refusal(self, operation: Operation, told: StoreError) -> None:
        name = f"operation {operation.number} got {told.info.code}"
        if told.info.code == "key_reused":
            others = [owner for _, _, owner in self.commits if owner.steps != operation.steps]
            self._demand(bool(others), f"{name}, but no other request committed")
            return
        if told.info.code == "aborted" and "under this key" in str(told):
            self._demand(any(each.fence for each in self.family.questions), f"{name}, but nobody fenced the key")
        known_since = int(told.info.detail.get("known_since", self._forgotten()))
        missed = [ts for ts in self._told_before(operation.begun_at) if ts > known_since]
        self._demand(not missed, f"{name} (since {known_since}) after the commits {missed} were acknowledged")

    def _forgotten(self) -> int:
        return self.truth.forgotten.get(ids.key_home(ids.key_of(self.family.key), 3), 0)

    # -- fates and fences

    def _check_question(self, question: Question) -> None:
        told = question.told
        if isinstance(told, Fate):
            self._check_fate(question, told)
        elif told is not None and told.info.code == "not_found":
            self._demand(not question.fence, "was reported as unknown to a fence")
            self._check_unknown(question, int(told.info.detail["known_since"]))
        elif told is not None:
            self._demand(told.info.retryable, f"got an unexpected error for its fate: {told.info}")

    def _check_fate(self, question: Question, fate: Fate) -> None:
        if fate.state == COMMITTED:
            known = [(ids.to_text(txn), ts) for ts, txn, _ in self.commits]
            self._demand(
                (fate.transaction, fate.commit_ts) in known, f"has a fate with a wrong commit: {fate.transaction}"
            )
        elif fate.state == EXPIRED:
            self._demand(0 < question.since <= fate.known_since, "was reported as expired without a reason")
        else:
            self._demand(fate.state == ABORTED, f"was reported as {fate.state}")
            self._check_fenced(question)

    def _check_fenced(self, question: Question) -> None:
        self._demand(any(each.fence for each in self.family.questions), "was reported as fenced without a fence")
        missed = [ts for ts in self._told_before(question.asked_at) if ts > self._forgotten()]
        self._demand(not missed, f"was reported as fenced after the commits {missed} were acknowledged")
        missed = self._told_before(question.asked_at) if question.since else []
        self._demand(not missed, f"was reported as uncommitted since {question.since}, despite the commits {missed}")
        if question.fence:
            until = question.asked_at + self.kept_ms * MS
            later = [(ts, txn) for ts, txn, _ in self.commits if ts > question.newest]
            broken = [ts for ts, txn in later if self.truth.committed_at[txn] < until]
            self._demand(not broken, f"was fenced after {question.newest} but committed at {broken}")

    def _check_unknown(self, question: Question, known_since: int) -> None:
        self._demand(not 0 < question.since <= known_since, "was reported as unknown but may have expired")
        missed = [ts for ts in self._told_before(question.asked_at) if ts > known_since]
        self._demand(not missed, f"was reported as unknown since {known_since}, despite the commits {missed}")
