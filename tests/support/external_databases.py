"""Registers PostgreSQL servers in the admin, and creates users with and without access to them."""

from __future__ import annotations

import json
import secrets
from typing import Any

import psycopg

from tests.support.admin import AdminClient
from tests.support.postgres import PostgresServer
from tests.support.rest import LONGEST_TIMEOUT_MS, PATH, ApiClient, ApiResponse
from tests.support.web import WebServer

NAMES = ("billing", "shipping")
PASSWORD = f"a'b% {secrets.token_urlsafe(12)} ü"
HBA = """
host all postgres 127.0.0.1/32 trust
host all app 127.0.0.1/32 scram-sha-256
"""
TABLES = """
    CREATE ROLE app LOGIN PASSWORD '{password}';
    CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0));
    INSERT INTO accounts SELECT id, 100 FROM generate_series(1, 50) id;
    GRANT SELECT, INSERT, UPDATE, DELETE ON accounts TO app;
    GRANT CREATE ON SCHEMA public TO app"""
CREATE_USERS = """
import json
from django.contrib.auth.models import Group, User
from knox.models import AuthToken
users = {}
for name, group in (("alice", "writers"), ("rita", "readers"), ("mallory", "writers")):
    user = User.objects.create(username=name)
    user.groups.set(Group.objects.filter(name=group))
    users[name] = (user.pk, AuthToken.objects.create(user)[1])
print(json.dumps(users))
"""


def start_server(*settings: str) -> PostgresServer:
    """Starts a server whose user `app` needs a password."""
    server = PostgresServer("shared_buffers=16MB", *settings)
    server.start()
    (server.directory / "data" / "pg_hba.conf").write_text(HBA)
    with psycopg.connect(server.address) as connection:
        connection.execute(TABLES.format(password=PASSWORD.replace("'", "''")))
        connection.execute("SELECT pg_reload_conf()")
    return server


def admin_form(name: str, server: PostgresServer, users: list[int], **fields: Any) -> dict[str, Any]:
    """Returns the fields of the form that registers a database."""
    found = dict(part.split("=") for part in server.address.split())
    address = {"host": found["host"], "port": found["port"], "database": found["dbname"], "user": "app"}
    return {"name": name, **address, "password": PASSWORD, "sslmode": "prefer", "users": users, **fields}


class DatabaseTestbed:
    """Has two databases, which alice may write and rita may read. `admin` is a superuser."""

    def __init__(self, web: WebServer) -> None:
        self.web = web
        self.admin = AdminClient(web.address)
        self.admin.log_in(web.password)
        users = json.loads(web.manage("shell", "--verbosity", "0", "-c", CREATE_USERS).splitlines()[-1])
        self.ids = {name: id for name, (id, _) in users.items()}
        self.apis = {name: ApiClient(web.address, token) for name, (_, token) in users.items()}
        self.apis["admin"] = ApiClient(web.address, web.token)
        self.servers = {name: start_server("max_prepared_transactions=64") for name in NAMES}
        for name, server in self.servers.items():
            self.register(name, server)

    def register(self, name: str, server: PostgresServer, **fields: Any) -> None:
        allowed = [self.ids["alice"], self.ids["rita"]]
        page = self.admin.post("/admin/databases/database/add/", admin_form(name, server, allowed, **fields))
        assert "was added successfully" in page

    def end(self) -> None:
        for server in self.servers.values():
            server.end()

    def query(self, name: str, sql: str, *values: object) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.servers[name].address, autocommit=True) as connection:
            found = connection.execute(sql, values)
            return found.fetchall() if found.description else []

    def balance(self, name: str, account: int) -> int:
        return int(self.query(name, "SELECT balance FROM accounts WHERE id = %s", account)[0][0])

    def count_prepared(self) -> int:
        return sum(self.query(name, "SELECT count(*) FROM pg_prepared_xacts")[0][0] for name in NAMES)


def send(api: ApiClient, *statements: dict[str, Any], key: str = "", **fields: Any) -> ApiResponse:
    """Sends a one-shot transaction. The statements are already in JSON form."""
    headers = {"Idempotency_Key": key} if key else {}
    fields.setdefault("timeout_ms", LONGEST_TIMEOUT_MS)
    return api.request("POST", PATH, json.dumps({"statements": statements, **fields}).encode(), **headers)


def add(amount: int, account: int, database: str = "") -> dict[str, Any]:
    """Returns a statement that adds to a balance, in a database or in txstore's own table."""
    sql = "UPDATE accounts SET balance = balance + $1 WHERE id = $2 RETURNING balance"
    where = {"database": database} if database else {}
    return {**where, "sql": sql, "params": [amount, account], "expect_rows": 1}
