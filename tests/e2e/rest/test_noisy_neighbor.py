"""Repeats attacks that once stopped the store, and checks that other users keep getting answers."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.noisy_neighbor.attack import READER, WRITER, all_attacks
from tests.e2e.noisy_neighbor.attacks import planner
from tests.e2e.noisy_neighbor.bystanders import KINDS, Bystanders, latency_stats
from tests.e2e.noisy_neighbor.report import format_combined
from tests.e2e.noisy_neighbor.rounds import run_round
from tests.e2e.noisy_neighbor.testbed import READERS, NoisyNeighborTestbed, running_testbed
from tests.support.rest import PATH, ApiClient, ApiResponse
from txstore.client import Cluster
from txstore.errors import StoreError

pytestmark = pytest.mark.alone

RECOVERY_S = 60.0  # this is generous, because only `make noisy-neighbor` enforces time limits
MAX_OPEN_PER_NODE = 4_096  # transactions that one node holds open
MAX_PLAN_MB = 0.25  # memory per long text
ABANDONED_S = 2.0
SHORT_S = 20.0
ATTACK_MS = 15_000  # outlasts an election, and the 10 s after which a bystander is refused


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NoisyNeighborTestbed]:
    """The idle timeout is long, so that transactions stay open while a test opens many."""
    with running_testbed(tmp_path_factory.mktemp("noisy-neighbor") / "cluster", interactive_idle_ms=120_000) as started:
        yield started
    assert started.cluster.crashes == []


@contextlib.contextmanager
def with_bystanders(testbed: NoisyNeighborTestbed) -> Iterator[None]:
    """Other users work during the block and are never refused; no group loses its leader."""
    with Bystanders(testbed.web.address, *testbed.tokens["others"]) as bystanders:
        assert bystanders.wait_for_recovery(RECOVERY_S) is not None
        leaders = testbed.leaders()
        since = time.monotonic()
        yield
        until = time.monotonic()
        assert bystanders.wait_for_recovery(RECOVERY_S) is not None
        for kind in KINDS:
            latencies = latency_stats(bystanders.between(since, until, kind))
            print(kind, latencies)
            assert latencies.refused == []
    assert testbed.leaders() == leaders


def api(testbed: NoisyNeighborTestbed, role: str, number: int = 0) -> ApiClient:
    return ApiClient(testbed.web.address, testbed.tokens[role][number])


def test_texts_that_are_slow_to_plan_stop_nobody(testbed: NoisyNeighborTestbed) -> None:
    reader = api(testbed, READER)
    numbers = itertools.count(10**6)
    with with_bystanders(testbed), ThreadPoolExecutor(4) as pool:
        texts = [[(planner.many_sort_keys(next(numbers)), []) for _ in range(14)] for _ in range(4)]
        responses = list(pool.map(lambda statements: reader.transact(*statements, timeout_ms=ATTACK_MS), texts))
    print([response.status for response in responses])


def test_an_update_that_computes_much_for_each_row_stops_nobody(testbed: NoisyNeighborTestbed) -> None:
    writer = api(testbed, WRITER)
    sql = f"UPDATE mine{READERS} SET v = 1 WHERE CAST(id AS TEXT) || $1 LIKE $2"
    with with_bystanders(testbed):
        response = writer.transact((sql, ["ab" * 2_000, "%" + "a_" * 100 + "c%"]), timeout_ms=ATTACK_MS)
    print(response)


def test_many_long_texts_leave_little_in_the_memory_of_nodes(testbed: NoisyNeighborTestbed) -> None:
    def memory() -> float:
        return sum(result.memory_mb for name, result in testbed.resources().items() if name != "web")

    reader = api(testbed, READER)
    count = 25
    numbers = itertools.count(10**6)

    def growth_of_a_batch() -> float:
        before = memory()
        for number in itertools.islice(numbers, count):
            reader.transact((planner.long_list(number), []))
        grown = memory() - before
        print(f"{count} texts took {grown:.1f} MB")
        return grown

    # A starting worker also takes memory, but only cached texts would take it in every batch.
    assert any(growth_of_a_batch() < count * MAX_PLAN_MB for _ in range(10))


def test_reads_whose_callers_have_left_keep_no_others_waiting(testbed: NoisyNeighborTestbed) -> None:
    slow = "SELECT count(*) FROM goods WHERE " + " AND ".join(
        f"substr(now()::text || id::text, 1, 40) <> '{number}'" for number in range(20)
    )

    def abandon_read(client: Cluster) -> None:
        with contextlib.suppress(StoreError):
            client.query(slow, timeout=ABANDONED_S)

    with with_bystanders(testbed), testbed.cluster.client() as client, ThreadPoolExecutor(12) as pool:
        list(pool.map(abandon_read, [client] * 24))
        assert list(client.query("SELECT count(*) FROM accounts WHERE id = 1")) == [[1]]


def test_all_attacks_at_once_cost_nobody_an_answer_or_a_leader(testbed: NoisyNeighborTestbed) -> None:
    """This is the short version of `make noisy-neighbor`."""
    attacks = list(all_attacks().values())
    with Bystanders(testbed.web.address, *testbed.tokens["others"]) as bystanders:
        result = run_round(testbed, bystanders, "all at once", attacks, SHORT_S)
    print(format_combined(attacks, result))
    assert set(result.responses) == {attack.name for attack in attacks}
    assert result.missed(check_latency=False) == []
    assert testbed.balance_drift() == 0


def test_one_user_cannot_take_all_open_transactions(testbed: NoisyNeighborTestbed) -> None:
    """The greedy user gets Retry-After, and another user can begin a transaction at once."""

    def begin(user: ApiClient) -> ApiResponse:
        return user.request("POST", PATH, b'{"mode": "interactive"}')

    greedy = api(testbed, WRITER, 0)
    other = api(testbed, WRITER, 1)
    responses: list[ApiResponse] = []
    with ThreadPoolExecutor(8) as pool:
        with with_bystanders(testbed):
            while len(responses) < len(testbed.cluster.node_ids) * MAX_OPEN_PER_NODE and all(
                each.status == 201 for each in responses
            ):
                responses += pool.map(begin, [greedy] * 8)
            response = begin(other)
        begun = [each.headers["location"] for each in responses if each.status == 201]
        list(pool.map(lambda path: greedy.request("POST", f"{path}/rollback"), begun))
    refused = [each for each in responses if each.status != 201]
    assert response.status == 201, response
    assert refused, "nobody limits how many transactions a user holds open"
    assert {each.status for each in refused} <= {429, 503}, refused
    assert all(int(each.headers["retry-after"]) >= 1 for each in refused)
