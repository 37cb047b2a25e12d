"""Checks all answers under idempotency keys, both while their records are kept and when they expire.

*Invariants checked*:
- At most one request commits under a key, until its record expires after the promised time.
- A repeat gets the same answer as the request that committed.
- A request that began after the commit was acknowledged never hears "did not happen", unless the answer limits
  itself to the time after that commit.
- After a fence, nothing commits for as long as was promised to the last client that fenced.
"""

from __future__ import annotations

from itertools import pairwise

from tests.sim.checks.reference_model import ReferenceModel, require
from tests.sim.env.timeline import MS
from tests.sim.workloads.idempotency import KeyHistory, KeyLookup
from tests.sim.workloads.operations import Operation
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol import ids
from txstore.protocol.requests import Reply, TxnState, TxnStatus

KEYS = "16 idempotency keys"


def check(model: ReferenceModel, key_histories: list[KeyHistory], retention_ms: int) -> None:
    for key_history in key_histories:
        _KeyChecker(model, key_history, retention_ms).run()


class _KeyChecker:
    def __init__(self, model: ReferenceModel, key_history: KeyHistory, retention_ms: int) -> None:
        self.model = model
        self.key_history = key_history
        self.retention_ms = retention_ms
        # All commits under the key, oldest first, as (commit_ts, id, operation).
        self.commits = sorted(
            (model.committed[txn], txn, operation)
            for operation in key_history.operations
            for txn in operation.txns
            if txn in model.committed
        )  # fmt: skip

    def run(self) -> None:
        for (earlier, _, _), (_, again, _) in pairwise(self.commits):
            is_retained = self.model.is_younger(earlier, self.retention_ms, self.model.committed_at[again])
            self._require(not is_retained, "is committed twice while its record is kept")
        for operation in self.key_history.operations:
            self._check_operation(operation)
        for request in self.key_history.lookups:
            self._check_lookup(request)

    def _require(self, holds: bool, message: str) -> None:
        require(holds, KEYS, f"{self.key_history.key} {message}")

    def _acknowledged_before(self, moment: int) -> list[int]:
        """Returns the timestamps of the commits that were acknowledged before `moment`."""
        return [
            ts for ts, _, owner in self.commits if isinstance(owner.response, Reply) and owner.responded_at < moment
        ]

    # -- requests

    def _check_operation(self, operation: Operation) -> None:
        response = operation.response
        if isinstance(response, Reply):
            self._check_reply(operation, response)
        elif isinstance(response, StoreError) and response.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
            self._check_refusal(operation, response)

    def _check_reply(self, operation: Operation, response: Reply) -> None:
        name = f"operation {operation.number}"
        owners = [
            owner for ts, txn, owner in self.commits if (ids.to_text(txn), ts) == (response.id, response.commit_ts)
        ]
        self._require(len(owners) == 1, f"{name} got the commit {response.id}, which is not in the log")
        (owner,) = owners
        self._require(response.repeated == (operation is not owner), f"{name}: the flag `repeated` is wrong")
        self._require(operation.steps == owner.steps, f"{name}: a different request was treated as a repeat")
        if response.repeated and isinstance(owner.response, Reply) and not response.results_lost:
            self._require(response.results == owner.response.results, f"{name}: a repeat got different results")

    def _check_refusal(self, operation: Operation, response: StoreError) -> None:
        name = f"operation {operation.number} got {response.info.code}"
        if response.info.code == "key_reused":
            others = [owner for _, _, owner in self.commits if owner.steps != operation.steps]
            self._require(bool(others), f"{name}, but no other request committed")
            return
        if response.info.code == "aborted" and "under this key" in str(response):
            self._require(any(each.fence for each in self.key_history.lookups), f"{name}, but nobody fenced the key")
        known_since = int(response.info.detail.get("known_since", self._gc_watermark()))
        missed = [ts for ts in self._acknowledged_before(operation.begun_at) if ts > known_since]
        self._require(not missed, f"{name} (since {known_since}) after the commits {missed} were acknowledged")

    def _gc_watermark(self) -> int:
        return self.model.gc_watermarks.get(ids.commit_group_of_key(ids.key_of(self.key_history.key), 3), 0)

    # -- statuses and fences

    def _check_lookup(self, request: KeyLookup) -> None:
        response = request.response
        if isinstance(response, TxnStatus):
            self._check_status(request, response)
        elif response is not None and response.info.code == "not_found":
            self._require(not request.fence, "was reported as unknown to a fence")
            self._check_unknown(request, int(response.info.detail["known_since"]))
        elif response is not None:
            self._require(response.info.retryable, f"got an unexpected error for its status: {response.info}")

    def _check_status(self, request: KeyLookup, status: TxnStatus) -> None:
        if status.state == TxnState.COMMITTED:
            commits = [(ids.to_text(txn), ts) for ts, txn, _ in self.commits]
            self._require(
                (status.transaction, status.commit_ts) in commits,
                f"has a status with a wrong commit: {status.transaction}",
            )
        elif status.state == TxnState.EXPIRED:
            self._require(0 < request.since <= status.known_since, "was reported as expired without a reason")
        else:
            self._require(status.state == TxnState.ABORTED, f"was reported as {status.state}")
            self._check_fenced(request)

    def _check_fenced(self, request: KeyLookup) -> None:
        self._require(any(each.fence for each in self.key_history.lookups), "was reported as fenced without a fence")
        missed = [ts for ts in self._acknowledged_before(request.sent_at) if ts > self._gc_watermark()]
        self._require(not missed, f"was reported as fenced after the commits {missed} were acknowledged")
        missed = self._acknowledged_before(request.sent_at) if request.since else []
        self._require(not missed, f"was reported as uncommitted since {request.since}, despite the commits {missed}")
        if request.fence:
            until = request.sent_at + self.retention_ms * MS
            later = [(ts, txn) for ts, txn, _ in self.commits if ts > request.max_commit_ts]
            broken = [ts for ts, txn in later if self.model.committed_at[txn] < until]
            self._require(not broken, f"was fenced after {request.max_commit_ts} but committed at {broken}")

    def _check_unknown(self, request: KeyLookup, known_since: int) -> None:
        self._require(not 0 < request.since <= known_since, "was reported as unknown but may have expired")
        missed = [ts for ts in self._acknowledged_before(request.sent_at) if ts > known_since]
        self._require(not missed, f"was reported as unknown since {known_since}, despite the commits {missed}")
