"""Lists the tables, and shows each with its columns, indexes, shards and first rows.

All staff see names and figures. Definitions, keys and rows need the permission to read, and CONNECT. No page counts
rows: the nodes measure them in the background.
"""

import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import Any

from django.core.exceptions import PermissionDenied
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import path

from monitoring.collect import CachedCall
from monitoring.pages.views import may_read, render_page, staff_fragment, staff_page
from monitoring.pages.workload import period_context
from monitoring.server import store
from monitoring.server.accounts.callers import logged_in_user
from monitoring.server.pages import console
from monitoring.viewers import visibility_of
from monitoring.workload import usage
from txstore.errors import StoreError
from txstore.protocol.namespaces import local_name, namespace_of
from txstore.protocol.requests import SchemaObject, TableInfo
from txstore.protocol.workload import Workload

TIMEOUT_S = 5
MEASURE_WAIT_S = 3
MEASURE_POLL_S = 0.1
PAGE_SIZE = 100
FIRST_ROWS = 20
ORDERS = {
    "rows": "Rows",
    "bytes": "Size",
    "columns": "Columns",
    "indexes": "Indexes",
    "reads": "Reads",
    "writes": "Writes",
}


def _measure() -> Workload:
    """Returns the sizes of the tables. It waits a little for the measurement that it starts, because the first view
    would otherwise have no sizes, or those of the last visit.
    """
    deadline = time.monotonic() + MEASURE_WAIT_S
    answer = store.cluster().table_sizes(TIMEOUT_S)
    while answer.measuring and time.monotonic() < deadline:
        time.sleep(MEASURE_POLL_S)
        answer = store.cluster().table_sizes(TIMEOUT_S)
    return answer


_sizes = CachedCall(_measure)


@dataclass
class Table:
    """A user's table, as the pages show it. `parts` are the objects of the schema that belong to it, such as its
    indexes.
    """

    info: TableInfo
    definition: SchemaObject
    parts: list[SchemaObject]

    @property
    def indexes(self) -> list[SchemaObject]:
        return [part for part in self.parts if part.kind in ("index", "primary key")]

    @property
    def foreign_keys(self) -> list[SchemaObject]:
        return [part for part in self.parts if part.kind == "foreign key"]

    @property
    def query(self) -> str:
        return f"SELECT * FROM {self.definition.sql_name}"

    def matches(self, wanted: str) -> list[str]:
        """Returns the columns and indexes whose names contain this text."""
        names = [*(column.name for column in self.info.columns), *(index.local_name for index in self.indexes)]
        return [name for name in names if wanted in name.lower()]


@staff_page
def index(request: HttpRequest) -> HttpResponse:
    return render_page(request, "txstore/tables", "Tables", period_context(request))


@staff_fragment
def index_live(request: HttpRequest) -> HttpResponse:
    """Lists one page of the tables that match the search `q`, sorted by the column `by`.

    For a user who may read, the search also looks at the names of columns and indexes.
    """
    context = _context(request)
    wanted = request.GET.get("q", "").strip().lower()
    order = request.GET["by"] if request.GET.get("by") in ORDERS else ""
    rows = []
    for name, table in context["tables"].items():
        is_named = wanted in name.lower()
        matches = table.matches(wanted) if not is_named and context["may_read"] else []
        if is_named or matches:
            counts = {"columns": len(table.info.columns), "indexes": len(table.indexes)}
            rows.append({"name": name, "matches": matches, **counts, **_totals(context, table.definition.name)})
    context |= {} if "error" in context else console.database_context(request)
    rows.sort(key=lambda row: -(row.get(order) or 0))
    page = Paginator(rows, PAGE_SIZE).get_page(request.GET.get("page"))
    return render(request, "txstore/_tables.html", context | {"page": page, "by": order, "orders": ORDERS})


@staff_page
def detail(request: HttpRequest) -> HttpResponse:
    return render_page(request, "txstore/table", "Table", period_context(request))


@staff_fragment
def detail_live(request: HttpRequest) -> HttpResponse:
    """Shows the table `name` with its columns, indexes and shards."""
    context = _context(request)
    name = request.GET.get("name", "")
    if table := context["tables"].get(name):
        context |= {
            "table": table,
            "total": _totals(context, table.definition.name),
            "usage": context["figures"].get(table.definition.name),
        }
        context["indexes"] = [(table_index, _totals(context, table_index.name)) for table_index in table.indexes]
    return render(request, "txstore/_table.html", context)


@staff_fragment
def first_rows(request: HttpRequest) -> HttpResponse:
    """Shows the first rows of the table `name`, which it reads as the user who is logged in."""
    if not may_read(request):
        raise PermissionDenied
    try:
        table = _tables(console.dbname_of(request)).get(request.GET.get("name", ""))
    except StoreError:
        table = None  # the other part of the page says why
    user = logged_in_user(request)
    context = console.run(user, console.dbname_of(request), table.query, FIRST_ROWS, TIMEOUT_S) if table else {}
    return render(request, "txstore/_results.html", context)


def _context(request: HttpRequest) -> dict[str, Any]:
    """Returns the `tables` by name, and the `figures` of their sizes and use, or an `error`.

    `may_read` says whether the user may see the definitions and keys of this database.
    """
    dbname = console.dbname_of(request)
    try:
        tables = _tables(dbname)
        answer = _sizes.get(fresh_s=1)
        shards = store.cluster().shards(TIMEOUT_S)
    except StoreError as error:
        return {"tables": {}, "error": str(error)}
    live = {shard.name for shard in shards}
    sizes = [size for size in answer.sizes if size.shard in live]  # a shard may have split since it was measured
    figures = {table["name"]: table for table in usage.tables(period_context(request)["interval"], sizes)}
    # The list of shards includes the catalog, which has no rows of these tables.
    context = {"tables": tables, "answer": answer, "figures": figures, "shard_count": len(shards) - 1}
    return context | {"may_read": visibility_of(request.user).shows(dbname)}


def _tables(dbname: str) -> dict[str, Table]:
    """Returns the users' tables in the order of their names. Raises a StoreError."""
    cluster = store.cluster()
    parts = defaultdict[str, list[SchemaObject]](list)
    namespaces = [database.namespace for database in cluster.databases(dbname, TIMEOUT_S)]
    objects = {
        definition.local_name: definition
        for definition in cluster.definitions(TIMEOUT_S)
        if namespace_of(definition.name) in namespaces
    }
    for definition in objects.values():
        # An object belongs to the first object that it needs.
        for name in definition.needs[:1]:
            parts[local_name(name)].append(definition)
    return {
        info.name: Table(info, objects[info.name], parts[info.name])
        for info in cluster.in_database(dbname).tables(timeout=TIMEOUT_S)
        if info.name in objects
    }


def _totals(context: dict[str, Any], name: str) -> dict[str, int | None]:
    """Returns the rows, sizes, reads and writes of a table or an index, summed over its shards.

    Rows and sizes are None until every shard has measured them, because a part of the sum would mislead.
    """
    total = context["figures"][name]["total"] if name in context["figures"] else Counter()
    # `measured` counts the shards that have reported a size (monitoring/workload/usage.py).
    is_measured = total["measured"] == context["shard_count"]
    sizes = {field: total[field] if is_measured else None for field in ("rows", "bytes", "history_bytes")}
    return sizes | {"reads": total["reads"], "writes": total["writes"]}


# A table's name is a query parameter, because it may be any text, even "..".
urlpatterns = [
    path("", index, name="tables"),
    path("live/", index_live, name="tables-live"),
    path("table/", detail, name="table"),
    path("table/live/", detail_live, name="table-live"),
    path("table/rows/", first_rows, name="table-rows"),
]
