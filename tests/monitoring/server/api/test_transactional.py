"""Tests the calls that @transactional makes, its nesting, and the response of a DRF view that fails."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
from celery import Celery
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.test import APIRequestFactory
from rest_framework.views import APIView

from txstore.atomic import distributed_atomic, distributed_snapshot, retrying_atomic
from txstore.errors import Conflict, ExpectationFailed, OutcomeUnknown, StoreError
from txstore.locks import locked
from txstore.transactions import current_transaction, on_commit, transactional


class FakeTransaction:
    """Records each call. `fails` maps a call to the error that it raises."""

    def __init__(self, calls: list[str], fails: dict[str, StoreError]) -> None:
        self._calls = calls
        self._fails = fails

    def _do(self, call: str) -> None:
        self._calls.append(call)
        if call in self._fails:
            raise self._fails[call]

    def execute(self, sql: str) -> None:
        self._do(sql)

    def savepoint(self, name: str) -> None:
        self._do(f"save {name}")

    def rollback_to(self, name: str) -> None:
        self._do(f"back to {name}")

    def __enter__(self) -> FakeTransaction:
        self._do("begin")
        return self

    def __exit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        self._do("commit" if kind is None else "rollback")


class FakeClient:
    """A client whose `run` makes up to three attempts after conflicts."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.fails: dict[str, StoreError] = {}
        self.timeouts: list[float | None] = []

    def transaction(self, timeout: float | None = None, fence: Any = ()) -> FakeTransaction:
        self.timeouts.append(timeout)
        return FakeTransaction(self.calls, self.fails)

    def run(self, function: Callable[[Any], Any], timeout: float | None = None, fence: Any = ()) -> Any:
        self.timeouts.append(timeout)
        for tries in range(3):
            try:
                with FakeTransaction(self.calls, self.fails) as txn:
                    return function(txn)
            except Conflict:
                if tries == 2:
                    raise
        raise AssertionError("not reached")


store = FakeClient()


def client() -> FakeClient:
    return store


@pytest.fixture(autouse=True)
def reset_store(settings: Any) -> FakeClient:
    settings.STORE_CLIENT = f"{__name__}.client"
    store.__init__()  # type: ignore[misc]
    return store


@transactional
def inner(sql: str, error: Exception | None = None) -> str:
    current_transaction().execute(sql)
    on_commit(lambda: store.calls.append(f"after {sql}"))
    if error is not None:
        raise error
    return sql


def test_every_commit_hook_runs_even_if_another_one_raises() -> None:
    def fail(error: Exception) -> None:
        raise error

    @transactional
    def work(error: Exception) -> None:
        on_commit(lambda: fail(error))
        on_commit(lambda: store.calls.append("told"))

    with pytest.raises(ZeroDivisionError):
        work(ZeroDivisionError())
    with pytest.raises(RuntimeError, match="the transaction is committed"):
        work(Conflict("another one"))
    assert store.calls.count("told") == 2


def test_a_function_runs_in_a_transaction_and_returns_its_result() -> None:
    assert inner("work") == "work"
    assert store.calls == ["begin", "work", "commit", "after work"]
    assert store.timeouts == [None]


def test_the_wrapper_keeps_the_name_and_module_of_its_function() -> None:
    assert (inner.__name__, inner.__module__) == ("inner", __name__)


def test_an_exception_rolls_back_and_skips_the_commit_hooks() -> None:
    with pytest.raises(ZeroDivisionError):
        inner("work", ZeroDivisionError())
    assert store.calls == ["begin", "work", "rollback"]


def test_a_conflict_is_retried_and_the_commit_hooks_run_once() -> None:
    conflicts = [Conflict("wounded"), None]

    @transactional(timeout=3.0)
    def work() -> None:
        inner("in")
        if (error := conflicts.pop(0)) is not None:
            raise error

    work()
    assert store.calls == [
        "begin",
        "save joined_1",
        "in",
        "rollback",
        *["begin", "save joined_1", "in"],
        "commit",
        "after in",
    ]
    assert store.timeouts == [3.0]


def test_a_commit_with_an_unknown_outcome_is_not_retried() -> None:
    store.fails["commit"] = OutcomeUnknown("no answer", transaction="t1")
    with pytest.raises(OutcomeUnknown):
        inner("work")
    assert store.calls == ["begin", "work", "commit"]


def test_an_exception_in_an_inner_function_rolls_back_only_to_its_savepoint() -> None:
    @transactional
    def outer() -> None:
        inner("first")
        with pytest.raises(ExpectationFailed):
            inner("second", ExpectationFailed("none"))
        inner("third")

    outer()
    first, second, third = (["save joined_1", sql] for sql in ("first", "second", "third"))
    assert store.calls == ["begin", *first, *second, "back to joined_1", *third, "commit", "after first", "after third"]


def test_inner_functions_nest() -> None:
    @transactional
    def middle() -> None:
        inner("deep", ValueError())

    @transactional
    def outer() -> None:
        with pytest.raises(ValueError):
            middle()

    outer()
    deep = ["save joined_1", "save joined_2", "deep", "back to joined_2", "back to joined_1"]
    assert store.calls == ["begin", *deep, "commit"]


def test_a_failed_rollback_to_a_savepoint_prevents_the_commit() -> None:
    store.fails["back to joined_1"] = Conflict("lost meanwhile")

    @transactional
    def outer() -> None:
        with pytest.raises(ValueError):
            inner("work", ValueError())

    with pytest.raises(Conflict):
        outer()
    assert store.calls == ["begin", "save joined_1", "work", "back to joined_1", "rollback"] * 3


def test_a_savepoint_that_is_refused_undoes_nothing_that_came_before() -> None:
    @transactional
    def outer() -> None:
        inner("first")
        store.fails["save joined_1"] = ExpectationFailed("a statement failed")
        with pytest.raises(ExpectationFailed):
            inner("second")

    outer()
    assert store.calls == ["begin", "save joined_1", "first", "save joined_1", "commit", "after first"]


def test_a_block_commits_rolls_back_and_joins() -> None:
    with transactional(timeout=2.0) as txn:
        txn.execute("a")
        with transactional() as same:
            assert same is txn is current_transaction()
        inner("b")
    assert store.calls == ["begin", "a", "save joined_1", "save joined_1", "b", "commit", "after b"]
    assert store.timeouts == [2.0]
    store.calls.clear()
    with pytest.raises(ValueError), transactional():
        raise ValueError
    assert store.calls == ["begin", "rollback"]


def test_a_block_is_reusable_and_reentrant() -> None:
    block = transactional()
    with block, block:
        current_transaction().execute("inner")
    with block:
        current_transaction().execute("next")
    assert store.calls == ["begin", "save joined_1", "inner", "commit", "begin", "next", "commit"]


def test_current_and_on_commit_raise_outside_a_transaction() -> None:
    for call in (current_transaction, lambda: on_commit(lambda: None)):
        with pytest.raises(RuntimeError, match="@transactional"):
            call()
    inner("work")
    with pytest.raises(RuntimeError):
        current_transaction()


def test_another_thread_has_a_transaction_of_its_own() -> None:
    @transactional
    def outer() -> None:
        thread = threading.Thread(target=inner, args=("elsewhere",))
        thread.start()
        thread.join()

    outer()
    assert store.calls == ["begin", "begin", "elsewhere", "commit", "after elsewhere", "commit"]


def test_coroutines_and_generators_are_refused() -> None:
    async def coroutine() -> None: ...

    def generator() -> Any:
        yield

    for function in (coroutine, generator):
        with pytest.raises(TypeError, match="aio"):
            transactional(function)


@pytest.mark.parametrize(
    "decorator",
    [
        transactional,
        locked("report"),
        retrying_atomic,
        distributed_atomic(["default"]),
        distributed_snapshot(["default"]),
    ],
    ids=["transactional", "locked", "retrying_atomic", "distributed_atomic", "distributed_snapshot"],
)
def test_a_decorator_above_that_of_a_task_is_refused(decorator: Any) -> None:
    with pytest.raises(TypeError, match="below"):
        decorator(Celery(set_as_current=False).task(lambda: None, shared=False))


class View(APIView):
    authentication_classes = ()
    permission_classes = ()
    throttle_classes = ()

    @transactional
    def post(self, request: Request) -> Response:
        current_transaction().execute("work")
        return Response({"done": True})


@pytest.mark.parametrize(
    ("error", "status"),
    [(ExpectationFailed("none"), 409), (Conflict("wounded"), 409), (OutcomeUnknown("lost", transaction="t1"), 504)],
)
def test_a_view_that_fails_answers_with_the_problem(error: StoreError, status: int) -> None:
    post = View.as_view()
    assert post(APIRequestFactory().post("/")).data == {"done": True}
    store.fails["work" if status == 409 else "commit"] = error
    response = post(APIRequestFactory().post("/"))
    assert (response.status_code, response.content_type) == (status, "application/problem+json")
    assert (response.data["code"], response.data["outcome"]) == (error.info.code, error.info.outcome)
