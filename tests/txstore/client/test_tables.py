"""The client lists tables page by page, or fetches one by name."""

from __future__ import annotations

import pytest

from tests.txstore.client.fake_node import MakeClient, MakeNode
from txstore.client import base
from txstore.errors import NotFound
from txstore.protocol.messages import TablesRequest

NAMES = ["a", "b", "c", "d", "e"]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "TABLES_PER_PAGE", 2)


def test_all_tables_are_fetched_in_several_pages(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    n1.tables = NAMES
    assert [table.name for table in client(n1).tables()] == NAMES
    requests = [message for message in n1.received if isinstance(message, TablesRequest)]
    assert [(each.after, each.limit) for each in requests] == [("", 2), ("b", 2), ("d", 2)]


@pytest.mark.parametrize(
    ("after", "limit", "found"),
    [("", 0, []), ("", 3, NAMES[:3]), ("b", 2, NAMES[2:4]), ("b", None, NAMES[2:]), ("bb", 9, NAMES[2:]), ("e", 1, [])],
)
def test_after_and_limit_select_a_part_of_the_tables(
    node: MakeNode, client: MakeClient, after: str, limit: int | None, found: list[str]
) -> None:
    n1 = node(1)
    n1.tables = NAMES
    assert [table.name for table in client(n1).tables(after, limit)] == found


def test_a_table_is_found_only_by_its_exact_name(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    n1.tables = NAMES
    assert client(n1).table("c").name == "c"
    for name in ("", "C", "cc"):
        with pytest.raises(NotFound) as caught:
            client(n1).table(name)
        assert caught.value.info.sqlstate == "42P01"
