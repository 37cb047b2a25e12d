"""Repeats attacks that once stopped the store, and checks that other users keep getting answers."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.harm import planning
from tests.e2e.harm.attack import READER, WRITER, all_attacks
from tests.e2e.harm.field import READERS, Field, prepared
from tests.e2e.harm.others import KINDS, Others, figures
from tests.e2e.harm.play import play
from tests.e2e.harm.table import together_lines
from tests.support.rest import PATH, Answer, Door
from txstore.client import Cluster
from txstore.errors import StoreError

pytestmark = pytest.mark.alone

BACK_S = 60.0  # this is generous, because only `make harm` enforces time limits
NODE_LIVE = 4_096  # transactions that one node holds open
PLAN_MB_MOST = 0.25  # memory per long text
ABANDONED_S = 2.0
SHORT_S = 20.0


@pytest.fixture(scope="module")
def ground(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Field]:
    """The idle timeout is long, so that transactions stay open while a test opens many."""
    with prepared(tmp_path_factory.mktemp("harm") / "home", interactive_idle_ms=120_000) as made:
        yield made
    assert made.cluster.unexpected == []


@contextlib.contextmanager
def unnoticed(ground: Field) -> Iterator[None]:
    """Other users work during the block and are never refused; no group loses its leader."""
    with Others(ground.web.address, *ground.tokens["others"]) as others:
        assert others.wait_calm(BACK_S) is not None
        leaders, since = ground.leaders(), time.monotonic()
        yield
        until = time.monotonic()
        assert others.wait_calm(BACK_S) is not None
        for kind in KINDS:
            met = figures(others.between(since, until, kind))
            print(kind, met)
            assert met.refused == []
    assert ground.leaders() == leaders


def door(ground: Field, rights: str, number: int = 0) -> Door:
    return Door(ground.web.address, ground.tokens[rights][number])


def test_texts_that_are_slow_to_plan_stop_nobody(ground: Field) -> None:
    reader = door(ground, READER)
    numbers = itertools.count(10**6)
    with unnoticed(ground), ThreadPoolExecutor(4) as pool:
        texts = [[(planning.sorted_by_much(next(numbers)), []) for _ in range(14)] for _ in range(12)]
        answers = list(pool.map(lambda statements: reader.transact(*statements), texts))
    print([answer.status for answer in answers])


def test_an_update_that_computes_much_for_each_row_stops_nobody(ground: Field) -> None:
    writer = door(ground, WRITER)
    sql = f"UPDATE mine{READERS} SET v = 1 WHERE CAST(id AS TEXT) || $1 LIKE $2"
    with unnoticed(ground):
        answer = writer.transact((sql, ["ab" * 2_000, "%" + "a_" * 100 + "c%"]))
    print(answer)


def test_many_long_texts_leave_little_in_the_memory_of_nodes(ground: Field) -> None:
    def memory() -> float:
        return sum(seen.memory_mb for name, seen in ground.resources().items() if name != "web")

    reader, count = door(ground, READER), 25
    numbers = itertools.count(10**6)

    def growth_of_a_batch() -> float:
        before = memory()
        for number in itertools.islice(numbers, count):
            reader.transact((planning.long_list(number), []))
        grown = memory() - before
        print(f"{count} texts took {grown:.1f} MB")
        return grown

    # A starting helper also takes memory, but only cached texts would take it in every batch.
    assert any(growth_of_a_batch() < count * PLAN_MB_MOST for _ in range(10))


def test_reads_whose_callers_have_left_keep_no_others_waiting(ground: Field) -> None:
    slow = "SELECT count(*) FROM goods WHERE " + " AND ".join(
        f"substr(now()::text || id::text, 1, 40) <> '{number}'" for number in range(20)
    )

    def give_up(client: Cluster) -> None:
        with contextlib.suppress(StoreError):
            client.query(slow, timeout=ABANDONED_S)

    with unnoticed(ground), ground.cluster.client() as client, ThreadPoolExecutor(12) as pool:
        list(pool.map(give_up, [client] * 24))
        assert list(client.query("SELECT count(*) FROM accounts WHERE id = 1")) == [[1]]


def test_all_attacks_at_once_cost_nobody_an_answer_or_a_leader(ground: Field) -> None:
    """This is the short version of `make harm`."""
    attacks = list(all_attacks().values())
    with Others(ground.web.address, *ground.tokens["others"]) as others:
        seen = play(ground, others, "all at once", attacks, SHORT_S)
    print(together_lines(attacks, seen))
    assert set(seen.told) == {attack.name for attack in attacks}
    assert seen.missed(judge_times=False) == []
    assert ground.money() == 0


def test_one_user_cannot_take_all_open_transactions(ground: Field) -> None:
    """The greedy user gets Retry-After, and another user can begin a transaction at once."""

    def begin(at: Door) -> Answer:
        return at.ask("POST", PATH, b'{"mode": "interactive"}')

    greedy, modest = door(ground, WRITER, 0), door(ground, WRITER, 1)
    answers: list[Answer] = []
    with ThreadPoolExecutor(8) as pool:
        with unnoticed(ground):
            while len(answers) < len(ground.cluster.numbers) * NODE_LIVE and all(
                each.status == 201 for each in answers
            ):
                answers += pool.map(begin, [greedy] * 64)
            answer = begin(modest)
        begun = [each.headers["location"] for each in answers if each.status == 201]
        list(pool.map(lambda path: greedy.ask("POST", f"{path}/rollback"), begun))
    refused = [each for each in answers if each.status != 201]
    assert answer.status == 201, answer
    assert refused, "nobody limits how many transactions a user holds open"
    assert {each.status for each in refused} <= {429, 503}, refused
    assert all(int(each.headers["retry-after"]) >= 1 for each in refused)
