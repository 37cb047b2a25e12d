"""Sends pgAdmin's server the requests of its pages, and records the answers.

An answer that describes the database is recorded without its object ids. One that describes the server, such as its
settings or its statistics, differs by nature, so it only has to succeed.
"""

import itertools
import json
import os
import re
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import requests
from waiting import eventually

# The first two have hundreds of nodes that are PostgreSQL's own. Only a superuser may read the third.
SKIPPED = {"coll-catalog", "coll-cast", "coll-subscription"}
OUR_OBJECTS = {"database": "shop", "role": "developer", "schema": "sales"}  # it opens no others of these kinds
# These fields have object ids or estimates, or describe the server: its superuser, and the defaults of autovacuum.
IGNORED_FIELD = re.compile(
    r".*(oid|_id|relid|typid|namespace)|did|scid|tid|conindid|xmin|references|typarray|typowner|rolmembers"
    r"|vacuum_(table|toast)|reltuples|rows_cnt"
)
CHARTS = "session_stats,tps_stats,ti_stats,to_stats,bio_stats"
QUERIES = (
    "SELECT * FROM sales.orders ORDER BY id",
    "SELECT email, details, sales.with_tax(sum(total)) FROM sales.customers AS c"
    " JOIN sales.orders ON customer_id = c.id GROUP BY c.id ORDER BY 1",
    "CREATE TABLE sales.notes (id int PRIMARY KEY); INSERT INTO sales.notes VALUES (1), (2)",
    "BEGIN", "DELETE FROM sales.notes", "ROLLBACK", "SELECT count(*) FROM sales.notes",
    "GRANT USAGE ON SCHEMA sales TO PUBLIC", "CALL sales.ship(1)",
)  # fmt: skip
# The options are those that the buttons Explain and Explain Analyze send.
EXPLAIN = {"format": "json", "verbose": False, "costs": False, "buffers": False, "timing": False, "summary": False}

tab_numbers = itertools.count(1)


class Failure(Exception):
    """pgAdmin has answered with an error."""


def record(name, outcome):
    with open(os.environ["OUTCOMES"], "a") as outcomes:
        outcomes.write(f"{name}\t{outcome}\n")


@contextmanager
def case(name):
    """Records whether the requests of a `with` block succeed."""
    try:
        yield
    except Failure as failure:
        print(f"{name}: {failure}")
        record(name, "failed")
    else:
        record(name, "passed")


def comparable(value):
    if isinstance(value, dict):
        return {key: comparable(item) for key, item in value.items() if not IGNORED_FIELD.fullmatch(key)}
    return [comparable(item) for item in value] if isinstance(value, list) else value


def record_answer(name, answer):
    record(f"{name}: answer", json.dumps(comparable(answer), sort_keys=True))


class PgAdmin:
    """A browser's session with pgAdmin. `ids` has the path of ids of each node of the tree, by its type and label."""

    def __init__(self, address):
        self.address = address
        self.ids = {}
        self.session = requests.Session()
        self.session.get(f"{address}/browser/")
        script = self.session.get(f"{address}/browser/js/utils.js").text
        self.session.headers["X-pgA-CSRFToken"] = re.search(r"\['csrf_token'\] = '(.*)'", script)[1]

    def ask(self, path, body=None, method=None):
        response = self.session.request(method or ("GET" if body is None else "POST"), self.address + path, json=body)
        print(f"{response.elapsed.total_seconds():5.2f} s  {path}")
        if not response.ok:
            raise Failure(response.text)
        return response.json()

    def browse(self, node, parent_ids, parent_name):
        """Opens the tabs of a node of the tree, and then those of all nodes beneath it."""
        kind = node["_type"].removeprefix("coll-")
        name = f"{parent_name}/{node['label']}"
        if node["_type"] in SKIPPED or (
            kind == node["_type"] and node["label"] != OUR_OBJECTS.get(kind, node["label"])
        ):
            return
        children = []
        if kind != node["_type"]:
            ids = parent_ids
            with case(name):
                children = self.ask(f"/browser/{kind}/nodes/{ids}/")["data"]
                if kind not in OUR_OBJECTS:
                    record_answer(name, sorted(child["label"] for child in children))
                if kind != "constraints":  # this collection has no properties
                    self.ask(f"/browser/{kind}/obj/{ids}/")
            if kind in ("database", "table", "index", "sequence", "function"):
                with case(f"{name}: stats"):
                    self.ask(f"/browser/{kind}/stats/{ids}/")
        else:
            ids = self.ids[kind, node["label"]] = f"{parent_ids}/{node['_id']}"
            self.open_tabs(kind, ids, name)
            if node["inode"] and kind != "trigger":  # beneath a trigger is only a link to its function
                with case(name):
                    children = self.ask(f"/browser/{kind}/children/{ids}")["data"]
        for child in children:
            self.browse(child, ids, name)

    def open_tabs(self, kind, ids, name):
        for tab in ("obj", "sql", "dependency", "dependent"):
            with case(f"{name}: {tab}"):
                answer = self.ask(f"/browser/{kind}/{tab}/{ids}")
                if kind not in ("language", "tablespace") and "plpgsql" not in name:  # those are the server's own
                    record_answer(f"{name}: {tab}", sorted(answer, key=str) if tab.startswith("depend") else answer)
        if kind in ("database", "table", "column", "index", "primary_key", "sequence", "function", "mview"):
            with case(f"{name}: stats"):
                self.ask(f"/browser/{kind}/stats/{ids}")

    def result(self, tab, started):
        """Waits for the statement that a tab has started, and returns its rows, or its message."""
        if not started["data"]["status"]:
            raise Failure(started["data"]["result"])

        def finished():
            polled = self.ask(f"/sqleditor/poll/{tab}")["data"]
            return polled["status"] != "Busy" and polled

        polled = eventually(finished)
        if polled["status"] != "Success":
            raise Failure(polled["result"])
        return polled

    def query(self, tab, sql, explain=None):
        return self.result(tab, self.ask(f"/sqleditor/query_tool/start/{tab}", {"sql": sql, "explain_plan": explain}))


def use_dashboard(pgadmin, server_id, database_id):
    for scope, ids in (("server", server_id), ("database", f"{server_id}/{database_id}")):
        for panel in ("activity", "locks", "prepared"):
            with case(f"dashboard of the {scope}: {panel}"):
                pgadmin.ask(f"/dashboard/{panel}/{ids}")
        with case(f"dashboard of the {scope}: graphs"):
            graphs = pgadmin.ask(f"/dashboard/dashboard_stats/{ids}?chart_names={CHARTS}")
            record_answer(f"dashboard of the {scope}: graphs", {name: list(lines) for name, lines in graphs.items()})
    with case("dashboard: configuration"):
        settings = {row["name"]: row for row in pgadmin.ask(f"/dashboard/config/{server_id}")}
        record_answer("dashboard: configuration", [settings["DateStyle"], settings["shared_buffers"]["unit"]])


def use_query_tool(pgadmin, database):
    tab = next(tab_numbers)
    pgadmin.ask(f"/sqleditor/initialize/sqleditor/{tab}/{database}", {"dbname": "shop"})
    for sql in QUERIES:
        with case(f"query tool: {sql}"):
            polled = pgadmin.query(tab, sql)
            columns = [column["name"] for column in polled["colinfo"] or ()]
            record_answer(f"query tool: {sql}", [columns, polled["result"], polled["transaction_status"]])
    record("query tool: a result can be edited", pgadmin.query(tab, QUERIES[0])["colinfo"][0].get("is_editable"))
    try:
        pgadmin.query(tab, "SELECT missing FROM sales.orders")
    except Failure as failure:
        record_answer("query tool: an error", json.loads(str(failure))["errormsg"])
    for analyzes in (False, True):
        with case(f"query tool: explain, analyze={analyzes}"):
            ((plan,),) = pgadmin.query(tab, QUERIES[1], EXPLAIN | {"analyze": analyzes})["result"]
            record_answer(f"query tool: explain, analyze={analyzes}", "Node Type" in json.loads(plan)[0]["Plan"])
    with case("query tool: SHOW ALL"):
        record_answer("query tool: SHOW ALL", [column["name"] for column in pgadmin.query(tab, "SHOW ALL")["colinfo"]])
    with case("query tool: completion"):
        text = "SELECT * FROM sales.o"
        record_answer("query tool: completion", pgadmin.ask(f"/sqleditor/autocomplete/{tab}", [text, text])["data"])


def edit_rows(pgadmin, database):
    tab = next(tab_numbers)
    table_id = pgadmin.ids["table", "orders"].rpartition("/")[2]
    all_rows = 3  # pgAdmin's number for this item of the menu
    pgadmin.ask(f"/sqleditor/initialize/viewdata/{tab}/{all_rows}/table/{database}/{table_id}", {"dbname": "shop"})
    polled = pgadmin.result(tab, pgadmin.ask(f"/sqleditor/view_data/start/{tab}"))
    changes = {
        "updated": {"1": {"data": {"note": " urgent "}, "primary_keys": {"id": "2"}}},
        "added": {"9": {"data": {"customer_id": "2", "total": "4.5"}}},
        "added_index": {"0": "9"},
        "deleted": {"2": {"id": "3"}},
        "columns": polled["colinfo"],
    }
    saved = pgadmin.ask(f"/sqleditor/save/{tab}", changes)["data"]
    if not saved["status"]:
        raise Failure(saved["result"])
    record_answer("edit rows", pgadmin.result(tab, pgadmin.ask(f"/sqleditor/view_data/start/{tab}"))["result"])


def use_dialogs(pgadmin):
    """Creates, changes and drops a table, with the ids that the tree has got before the query tool's changes."""
    schema = pgadmin.ids["schema", "sales"]
    pgadmin.ask(f"/browser/table/get_types/{schema}/")
    columns = [{"name": "id", "cltype": "integer", "attnotnull": True}, {"name": "label", "cltype": "text"}]
    table = {"name": "tags", "relowner": "developer", "schema": "sales", "spcname": "pg_default", "columns": columns}
    table["primary_key"] = [{"columns": [{"column": "id"}]}]
    ids = f"{schema}/{pgadmin.ask(f'/browser/table/obj/{schema}/', table)['node']['_id']}"
    pgadmin.ask(f"/browser/table/obj/{ids}", {"description": "Labels of orders"}, "PUT")
    record_answer("dialogs", pgadmin.ask(f"/browser/table/sql/{ids}"))
    pgadmin.ask(f"/browser/table/obj/{ids}", method="DELETE")


def use(pgadmin):
    connection = {name: os.environ[f"PG{name.upper()}"] for name in ("host", "port", "password")}
    connection |= {"name": "tested", "db": "shop", "username": "developer", "connect_now": True, "gid": 1}
    server = pgadmin.ask("/browser/server/obj/1/", connection | {"connection_params": []})["node"]
    for tab in ("obj", "stats"):
        with case(f"server: {tab}"):
            pgadmin.ask(f"/browser/server/{tab}/1/{server['_id']}")
    for node in pgadmin.ask(f"/browser/server/children/1/{server['_id']}")["data"]:
        pgadmin.browse(node, f"1/{server['_id']}", "")
    database = pgadmin.ids["database", "shop"]
    use_dashboard(pgadmin, *database.split("/")[1:])
    with case("query tool"):
        use_query_tool(pgadmin, database)
    with case("edit rows"):
        edit_rows(pgadmin, database)
    with case("dialogs"):
        use_dialogs(pgadmin)


@contextmanager
def running_pgadmin():
    """Starts pgAdmin's server, and yields its address."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = unused.getsockname()
    process = subprocess.Popen(["pgadmin4"], env=os.environ | {"PGADMIN_PORT": str(address[1])})
    try:
        eventually(lambda: is_listening(address) or process.poll() is not None)
        yield "http://{}:{}".format(*address)
    finally:
        process.kill()
        process.wait()


def is_listening(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


if __name__ == "__main__":
    subprocess.run(["psql", "-Xq", "-v", "ON_ERROR_STOP=1", "-f", Path(__file__).with_name("shop.sql")], check=True)
    with running_pgadmin() as address:
        use(PgAdmin(address))
