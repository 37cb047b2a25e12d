"""A real OTLP receiver gets each request as one trace, from the caller's span down to the shards."""

from __future__ import annotations

import json
import secrets
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from oteltap.oteltap_core import OtelTapCore

from monitoring.server.tracing import traceparent
from tests.support import bank
from tests.support.cluster import HOST, LocalCluster, free_ports
from tests.support.external_databases import DatabaseTestbed, add
from tests.support.rest import PATH, ApiClient, ApiResponse
from tests.support.waiting import eventually
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.protocol import ids

pytestmark = pytest.mark.smoke


POST = f"POST {PATH}"
ECHO_QUERY = {"database": "billing", "sql": "SELECT current_query(); -- of the caller"}
(FROM, SOURCE), (TO, TARGET), *_ = ((f"s{shard}", account) for shard, account in bank.counter_ids(6).items())


class SpanCollector:
    def __init__(self) -> None:
        (port,) = free_ports(1)
        self.url = f"http://{HOST}:{port}"
        self._spans = list[Span]()
        status, self.handle = OtelTapCore.oteltap_start_receiving_http_protobuf(port, 0, None, None, None)
        assert status >= 0

    def received(self, parent: str) -> list[Span]:
        while data := OtelTapCore.oteltap_poll_trace(self.handle, 20)[1]:
            self._spans.append(Span.FromString(data))
        return [span for span in self._spans if span.trace_id.hex() == parent.split("-")[1]]

    def wait_for(self, parent: str, *names: str) -> dict[str, Span]:
        """Returns the spans of a trace by name, once it has all of `names`."""
        eventually(lambda: set(names) <= {span.name for span in self.received(parent)})
        return {span.name: span for span in self.received(parent)}


@pytest.fixture(scope="module")
def collector() -> Iterator[SpanCollector]:
    started = SpanCollector()
    yield started
    OtelTapCore.oteltap_stop_receiving(started.handle)


@pytest.fixture(scope="module")
def web(local_cluster: LocalCluster, collector: SpanCollector) -> Iterator[WebServer]:
    with local_cluster.client() as client:
        bank.create(client, local_cluster.shards)
    server = WebServer(local_cluster, OTEL_EXPORTER_OTLP_ENDPOINT=collector.url, OTEL_BSP_SCHEDULE_DELAY="50")
    try:
        server.start()
        yield server
    finally:
        server.stop()
    assert "Traceback" not in server.log.read_text()


@pytest.fixture(scope="module")
def testbed(web: WebServer) -> Iterator[DatabaseTestbed]:
    started = DatabaseTestbed(web)
    yield started
    started.end()


def new_parent(flags: str = "01") -> str:
    return f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-{flags}"


def post(web: WebServer, parent: str, *statements: Any, path: str = "", **body: Any) -> ApiResponse:
    body |= {"statements": statements} if statements else {}
    return ApiClient(web.address, web.token).request("POST", PATH + path, json.dumps(body).encode(), traceparent=parent)


def span_attributes(span: Any) -> dict[str, Any]:
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in span.attributes}


def decision(id: str) -> str:
    return f"decision {ids.commit_group_of(ids.from_text(id))}"


def parents(spans: dict[str, Span]) -> dict[str, str]:
    names = {span.span_id: name for name, span in spans.items()}
    return {name: names.get(span.parent_span_id, "") for name, span in spans.items()}


def test_a_transfer_is_one_complete_trace_below_the_callers_span(web: WebServer, collector: SpanCollector) -> None:
    caller = TracerProvider(shutdown_on_exit=False)
    caller.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(f"{collector.url}/v1/traces")))
    with caller.get_tracer("shop").start_as_current_span("checkout"):
        parent = traceparent()
        response = post(web, parent, add(-1, SOURCE), add(1, TARGET))
    phases = [f"prepare {FROM}", f"prepare {TO}", decision(response.body["id"]), f"commit {FROM}", f"commit {TO}"]
    expected = {"checkout": "", POST: "checkout", "transaction": POST} | dict.fromkeys(phases, "transaction")
    spans = collector.wait_for(parent, *expected)
    assert {name: above for name, above in parents(spans).items() if "lock wait" not in name} == expected
    assert response.headers["traceresponse"].split("-")[2] == spans[POST].span_id.hex()
    assert span_attributes(spans["transaction"])["txstore.transaction.id"] == response.body["id"]
    assert span_attributes(spans["transaction"])["txstore.complete"]
    for shard in (FROM, TO):
        order = ("checkout", POST, "transaction", f"prepare {shard}", decision(response.body["id"]), f"commit {shard}")
        starts = [spans[name].start_time_unix_nano for name in order]
        assert starts == sorted(starts)
    assert all(span.start_time_unix_nano < span.end_time_unix_nano and not span.status.code for span in spans.values())


def test_a_failure_names_its_shard_and_quotes_no_data(web: WebServer, collector: SpanCollector) -> None:
    parent = new_parent()
    duplicate = {"sql": f"INSERT INTO accounts (id, balance) VALUES ({TARGET}, 5)"}
    assert "accounts" in post(web, parent, add(1, SOURCE), duplicate).body["detail"]
    spans = collector.wait_for(parent, POST, "transaction", f"execute {TO}")
    assert (span_attributes(spans[POST])["error.type"], span_attributes(spans[POST])["txstore.outcome"]) == (
        "constraint",
        "did_not_happen",
    )
    assert spans["transaction"].status.code == spans[f"execute {TO}"].status.code == Status.STATUS_CODE_ERROR
    assert "accounts" not in str(spans)


def test_a_lock_wait_names_the_holder(web: WebServer, collector: SpanCollector, client: Cluster) -> None:
    def is_waiting() -> bool:
        (newest,) = client.transactions(limit=1).transactions
        return newest.id != holder.id and any(step.step == "waits for a lock" for step in client.trace(newest.id).steps)

    parent = new_parent()
    with ThreadPoolExecutor() as threads, client.transaction() as holder:
        holder.execute(add(0, 0)["sql"], [1, SOURCE])
        threads.submit(post, web, parent, add(-1, SOURCE))
        eventually(is_waiting)
    wait = collector.wait_for(parent, f"lock wait {FROM}")[f"lock wait {FROM}"]
    assert span_attributes(wait.events[0])["behind"] == holder.id


def test_an_interactive_transaction_appears_below_its_commit(web: WebServer, collector: SpanCollector) -> None:
    parent = new_parent()
    id = post(web, parent, mode="interactive").body["id"]
    assert post(web, parent, add(-1, SOURCE), add(1, TARGET), path=f"/{id}/statements").status == 200
    assert post(web, parent, path=f"/{id}/commit").status == 200
    requests = [POST, POST + "/{id}/statements", POST + "/{id}/commit"]
    spans = collector.wait_for(parent, *requests, decision(id), f"commit {FROM}", f"commit {TO}")
    assert parents(spans)["transaction"] == requests[-1]
    assert {span_attributes(spans[name])["txstore.transaction.id"] for name in requests} == {id}


def test_only_sampled_requests_of_users_are_exported(web: WebServer, collector: SpanCollector) -> None:
    unsampled = new_parent("00")
    anonymous = new_parent()
    read = {"sql": "SELECT count(*) FROM accounts"}
    assert post(web, unsampled, read).status == 200
    assert ApiClient(web.address, "").request("GET", PATH, traceparent=anonymous, Authorization="").status == 401
    response = post(web, "00-malformed-'*/", read)
    (span,) = collector.wait_for(response.headers["traceresponse"], POST).values()
    assert (span.parent_span_id, span_attributes(span)["txstore.ts"]) == (b"", response.body["ts"])
    assert collector.received(unsampled) == collector.received(anonymous) == []


@pytest.mark.long
def test_registered_databases_take_part_in_the_trace(testbed: DatabaseTestbed, collector: SpanCollector) -> None:
    parent = new_parent()
    response = post(testbed.web, parent, add(-1, 1, "billing"), add(1, 1, "shipping"), ECHO_QUERY)
    phases = [
        f"{phase} {name}"
        for phase in ("statement", "PREPARE TRANSACTION", "COMMIT PREPARED")
        for name in testbed.servers
    ]
    spans = collector.wait_for(parent, POST, "transaction", *phases)
    assert {parents(spans)[name] for name in ("transaction", *phases)} == {POST}
    propagated = f"{parent[:36]}{spans['statement billing'].span_id.hex()}-01"
    assert response.body["results"][2]["rows"][0][0].endswith(f"{ECHO_QUERY['sql']}\n/*traceparent='{propagated}'*/")


@pytest.mark.long
@pytest.mark.parametrize("has_endpoint", [False, True], ids=["no endpoint", "a collector that hangs"])
def test_traceparent_is_passed_on_without_a_working_collector(
    testbed: DatabaseTestbed, local_cluster: LocalCluster, has_endpoint: bool
) -> None:
    with socket.create_server((HOST, 0)) as blackhole:
        url = f"http://{HOST}:{blackhole.getsockname()[1]}" if has_endpoint else ""
        settings = {"OTEL_EXPORTER_OTLP_TIMEOUT": "600", "OTEL_BSP_SCHEDULE_DELAY": "1"}
        other = WebServer(local_cluster, OTEL_EXPORTER_OTLP_ENDPOINT=url, **settings)
        try:
            other.start()
            for parent in (new_parent() for _ in range(10)):
                assert parent[:36] in post(other, parent, ECHO_QUERY).body["results"][0]["rows"][0][0]
        finally:
            other.stop()
