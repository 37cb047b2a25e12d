"""When another thread cancels a `CancelScope`, its calls end at once and send nothing more."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from tests.support.certificates import SECRET
from tests.support.waiting import TIMEOUT_S
from tests.txstore.client.fake_node import FakeNode, hangs, responds, send_attempt_id
from txstore.client import Cluster
from txstore.client.cancellation import Cancelled, CancelScope, raise_if_cancelled
from txstore.errors import StoreError

CALL_TIMEOUT_S = 2 * TIMEOUT_S  # a call that is not cancelled outlasts the test
WRITE = "UPDATE a SET b = 1"

Node = Callable[..., FakeNode]


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as pool:
        yield pool


def connect(node: FakeNode, **options: int) -> Cluster:
    timeouts = {"timeout": CALL_TIMEOUT_S, "connect_timeout": TIMEOUT_S}
    return Cluster.connect("{}:{}".format(*node.address), secret=SECRET, **timeouts | options)


def begin(threads: ThreadPoolExecutor, scope: CancelScope, call: Callable[[], object]) -> Future[object]:
    """Starts the call in another thread as part of `scope`."""

    def in_scope() -> object:
        with scope:
            return call()

    return threads.submit(in_scope)


def check_cancelled(call: Future[object]) -> None:
    with pytest.raises(Cancelled):
        call.result(TIMEOUT_S)


def test_a_call_that_waits_for_its_answer_ends_and_the_node_sees_its_connection_close(
    node: Node, threads: ThreadPoolExecutor
) -> None:
    silent = node(1, send_attempt_id)
    with connect(silent) as client:
        scope = CancelScope()
        call = begin(threads, scope, lambda: client.execute(WRITE))
        silent.until(lambda node: len(node.calls) == 1)
        scope.cancel()
        check_cancelled(call)
        silent.until(lambda node: node.open_connections == 0)
        assert len(silent.calls) == 1
        assert silent.lookups == []


def test_a_call_that_waits_for_a_connection_ends_and_leaves_the_queue(node: Node, threads: ThreadPoolExecutor) -> None:
    silent = node(1, send_attempt_id, responds)
    with connect(silent, max_connections=1) as client:
        first = CancelScope()
        second = CancelScope()
        calls = [begin(threads, first, lambda: client.execute(WRITE))]
        silent.until(lambda node: len(node.calls) == 1)
        calls.append(begin(threads, second, lambda: client.execute(WRITE)))
        second.cancel()
        check_cancelled(calls[1])
        first.cancel()
        check_cancelled(calls[0])
        assert client.execute(WRITE).row_count == 1


def test_a_call_that_is_connected_to_a_silent_node_ends(node: Node, threads: ThreadPoolExecutor) -> None:
    silent = node(1, greet=hangs)
    with connect(silent, connect_timeout=int(CALL_TIMEOUT_S)) as client:
        scope = CancelScope()
        call = begin(threads, scope, lambda: client.execute(WRITE))
        silent.until(lambda node: node.connections == 1)
        scope.cancel()
        check_cancelled(call)


def test_nothing_is_sent_after_the_cancellation(node: Node) -> None:
    healthy = node(1)
    with connect(healthy) as client:
        client.execute(WRITE)
        scope = CancelScope()
        scope.cancel()
        with scope, pytest.raises(Cancelled):
            client.execute(WRITE)
        assert len(healthy.calls) == 1
        assert client.execute(WRITE).row_count == 1  # the thread is free again


def test_cancelling_does_not_close_released_connections(node: Node) -> None:
    healthy = node(1)
    with connect(healthy) as client:
        for _ in range(3):
            with CancelScope() as scope:
                client.execute(WRITE)
            scope.cancel()
        assert client.execute(WRITE).row_count == 1
        assert healthy.connections == 1


def test_cancellation_is_safe_at_any_moment(node: Node, threads: ThreadPoolExecutor) -> None:
    """Cancels many calls over few connections at arbitrary moments. None may hang or break another."""
    healthy = node(1)
    with connect(healthy, max_connections=2) as client:

        def one(_: int) -> bool:
            scope = CancelScope()
            call = threading.Thread(target=scope.cancel)
            try:
                with scope:
                    call.start()
                    return client.execute(WRITE).row_count == 1
            except Cancelled:
                return True
            except StoreError:
                return False
            finally:
                call.join()

        with ThreadPoolExecutor(8) as callers:
            assert all(callers.map(one, range(400)))
        assert client.execute(WRITE).row_count == 1


def test_a_scope_applies_again_after_an_inner_one() -> None:
    with CancelScope() as outer:
        with CancelScope():
            pass
        outer.cancel()
        with pytest.raises(Cancelled):
            raise_if_cancelled()
    raise_if_cancelled()
