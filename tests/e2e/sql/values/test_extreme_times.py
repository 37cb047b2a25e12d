"""Compares the store with PostgreSQL for Python's first and last times, which a zone moves into another year in UTC."""

from __future__ import annotations

import json
import subprocess
import sys
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import psycopg
import pytest

from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S

CACHE_PROGRAM = """
import json, sys, django
from django.conf import settings
from django.core.cache import cache
from django.core.management import call_command

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **json.loads(sys.argv[1])}},
    CACHES={"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cached"}},
    USE_TZ=False, TIME_ZONE="America/Chicago",
)
django.setup()
call_command("createcachetable")
cache.set("key", 1, None)
print(cache.get("key"), cache.has_key("key"), cache.add("key", 2, None), cache.touch("key", None))
"""


def test_the_cache_of_django_keeps_a_value_for_ever(connection: psycopg.Connection[Any], database: str) -> None:
    with psycopg.connect(database) as reference:
        for info in (reference.info, connection.info):
            names = {"HOST": info.host, "PORT": info.port, "NAME": info.dbname, "USER": info.user}
            command = [sys.executable, "-c", CACHE_PROGRAM, json.dumps(names | {"PASSWORD": info.password})]
            done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
            assert done.stdout == "1 True False True\n", done.stderr


def texts(connection: psycopg.Connection[Any], sql: str) -> list[list[bytes | None]]:
    result = connection.execute(sql).pgresult
    return [[result.get_value(row, column) for column in range(result.nfields)] for row in range(result.ntuples)]


@pytest.mark.parametrize(
    "aware",
    [datetime.max.replace(tzinfo=ZoneInfo("America/Chicago")), datetime.min.replace(tzinfo=ZoneInfo("Asia/Tokyo"))],
    ids=["last", "first"],
)
def test_such_a_time_is_stored_and_read_in_every_form(
    server: SqlServer, connection: psycopg.Connection[Any], database: str, aware: datetime
) -> None:
    table = f"times_{aware.year}"
    zone = aware.tzinfo
    time = aware.replace(tzinfo=None)

    def use(each: psycopg.Connection[Any]) -> list[object]:
        each.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, at timestamptz, utc timestamp, day date)")
        each.execute(f"CREATE INDEX ON {table} (at)")
        each.execute(f"SET TIME ZONE '{zone}'")
        each.execute(f"INSERT INTO {table} VALUES (1, '{time}'), (2, '{aware}'::timestamptz)")
        for id, placeholder, value in ((3, "%s", str(time)), (4, "%t", aware), (5, "%b", aware)):
            each.execute(f"INSERT INTO {table} VALUES (%s, {placeholder})", [id, value])
        seen: list[object] = [each.execute(f"SELECT count(*) FROM {table} WHERE at = %s", [aware]).fetchall()]
        for shown_in in (zone, "Etc/GMT-14", "Etc/GMT+12", "UTC"):
            each.execute(f"SET TIME ZONE '{shown_in}'")
            seen.append(
                texts(each, f"SELECT at, at::text, ARRAY[at], to_json(at) FROM {table} ORDER BY {table}.at, id")
            )
        each.execute(f"UPDATE {table} SET utc = at, day = at")
        (row,) = texts(each, f"SELECT at, utc, day FROM {table} WHERE id = 1")
        each.execute(f"INSERT INTO {table} VALUES (6, %s, %s, %s)", [text.decode() for text in row])
        return [*seen, texts(each, f"SELECT * FROM {table} ORDER BY id")]

    with psycopg.connect(database, autocommit=True) as reference:
        expected = use(reference)
    assert use(connection) == expected
    with server.cluster.client() as client:
        (row,) = client.query(f"SELECT at, utc, day FROM {table} WHERE id = 1")
        client.execute(f"INSERT INTO {table} VALUES (7, $1, $2, $3)", list(row))
    assert texts(connection, f"SELECT at, utc, day FROM {table} WHERE id = 7") == [expected[-1][0][1:]]
