"""Uses each part of the library from a project that has its own apps called `monitoring` and `nodes`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.foreign_project import run_in_project

PROGRAM = """
import atexit, tomllib
import celery, django, psutil
from django.conf import settings
from django.db import connection
from txstore import distributed_atomic, get_cluster, map_reduce
from txstore.feeds.subscription import Subscription
from txstore.config.authority import Authority, Subject
from txstore.testing import temporary_cluster

def by_parity(id):
    yield id % 2, id

def deliver(page):
    if page.changes:
        print(sorted(change.after["id"] for change in page.changes))
        raise SystemExit

django.setup()
cluster = temporary_cluster()
data_dir, port = cluster.__enter__()
atexit.register(cluster.__exit__, None, None, None)
connection.settings_dict.update(PORT=port, PASSWORD=(data_dir / "admin-password").read_text().strip())
assert psutil.Process().children()[0].environ()["TXSTORE_COMPILE"] == "0"
settings.TXSTORE_NODES_AT = tomllib.loads((data_dir / "nodes/n1/config.toml").read_text())["listen"]
subject = Subject("application", "shop", rights=["read", "schema", "atomic", "feeds", "mapreduce"])
settings.TXSTORE_SECRET = Authority((data_dir / "authority.pem").read_text()).issue(subject)

get_cluster().execute("CREATE TABLE accounts (id INT PRIMARY KEY)")
subscription = Subscription("audit", "accounts")
subscription.move_to("")
with distributed_atomic(using=["default"]), connection.cursor() as cursor:
    cursor.execute("INSERT INTO accounts VALUES (1), (2), (3)")
celery.Celery().conf.task_always_eager = True
print(sorted(map_reduce("SELECT id FROM accounts", "__main__.by_parity", "operator.add").values.items()))
subscription.run(deliver)
"""


@pytest.mark.long
def test_the_backend_the_client_atomic_mapreduce_and_feeds_work(tmp_path: Path) -> None:
    assert run_in_project(tmp_path, PROGRAM) == ["[(0, 2), (1, 4)]", "[1, 2, 3]"]
