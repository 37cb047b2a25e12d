"""Tests the bounds of a waterfall, and what a page makes of a client's comment."""

from __future__ import annotations

import pytest
from django.core.exceptions import ImproperlyConfigured

from monitoring.pages.waterfall import waterfall
from nodes.recorders.waterfall import MAX_TIMINGS, Waterfall
from tests.support.fake_admin import BEGUN_US, TXN, transaction
from txstore.config.environment import trace_url
from txstore.protocol.requests import TimingKind
from txstore.protocol.sqlcommenter import split_comment

TRACEPARENT = f"00-{'a' * 32}-{'b' * 16}-01"


def test_any_number_of_statements_is_counted_in_a_bounded_number_of_rows() -> None:
    recorder = Waterfall()
    for number in range(1_000):
        now_us = BEGUN_US + 100 * number
        recorder.pause(now_us)
        recorder.resume(now_us + 60)
        recorder.begin(TimingKind.STATEMENT, f"SELECT c{number}", now_us + 60)
        recorder.add_lock_wait(500)  # on many shards at once
        recorder.end(now_us + 100)
    ended_us = BEGUN_US + 100_000
    drawn = waterfall(transaction(ended_us=ended_us, timings=recorder.report(ended_us)))
    assert [row["count"] for row in drawn["rows"]] == [1] * MAX_TIMINGS + [1_000 - MAX_TIMINGS]
    shares = {total["label"]: total["share"] for total in drawn["totals"]}
    assert shares == {"client idle": "60", "waiting for locks": "40"}


@pytest.mark.parametrize("text", ["SELECT '/*a='--'*/", "SELECT $$/*a='$$'*/", "SELECT 1 /* */*a='b'*/", "SELECT 2 */"])
def test_what_only_looks_like_a_comment_stays_in_the_text(text: str) -> None:
    assert split_comment(text) == (text, "")


@pytest.mark.parametrize(("parent", "has_link"), [(TRACEPARENT, True), (f"{TRACEPARENT}%22%3E", False)])
def test_a_comment_is_escaped_and_only_valid_ids_make_a_link(admin_client, cluster, settings, parent, has_link) -> None:
    settings.TRACE_URL = "https://traces.example/{trace_id}?span={span_id}"
    cluster.responses["trace"].transaction = transaction(comment=f"route='%%3Cb%%3Ecart',traceparent='{parent}'")
    page = admin_client.get(f"/admin/transactions/{TXN}/").content.decode()
    assert "&lt;b&gt;cart" in page
    assert (f'href="https://traces.example/{"a" * 32}?span={"b" * 16}"' in page) == has_link
    assert ("traces.example" in page) == has_link


@pytest.mark.parametrize("url", ["javascript:{trace_id}", "https://traces.example/", "https://{trace_id}.example/"])
def test_a_trace_url_is_http_and_has_the_id_after_its_host(url: str) -> None:
    with pytest.raises(ImproperlyConfigured):
        trace_url({"TXSTORE_TRACE_URL": url})
