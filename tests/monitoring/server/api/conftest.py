"""Fixtures that run the REST API against a cluster with scripted answers."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "txstore.settings")

from tests.support.fake_api import TOKEN, FakeCluster


@pytest.fixture(autouse=True)
def data_dir(settings: Any, tmp_path: Path, db: None) -> Iterator[Path]:
    """Creates a data directory with a token, and the user admin who owns that token."""
    from django.contrib.auth.models import User
    from django.core.cache import cache

    from monitoring.server.api.auth import token_cache
    from txstore.config.data_dir import DataDir

    (tmp_path / "api-token").write_text(TOKEN + "\n")
    settings.DATA_DIR = DataDir(tmp_path)
    User.objects.create_superuser("admin")
    yield tmp_path
    token_cache.clear()
    cache.clear()


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    from monitoring.server import store
    from tests.support.statuses import reset_caches
    from txstore.celery import app

    reset_caches(monkeypatch)
    monkeypatch.setitem(app.conf, "task_always_eager", True)  # tasks run inline, without a worker
    fake = FakeCluster()
    monkeypatch.setattr(store, "cluster", lambda: fake)
    monkeypatch.setattr(store, "operator_client", lambda: nullcontext(fake))
    return fake


@pytest.fixture
def api(client: Any) -> Any:
    """Returns Django's test client, which sends the token."""
    client.defaults["HTTP_AUTHORIZATION"] = f"Bearer {TOKEN}"
    client.raise_request_exception = False
    return client
