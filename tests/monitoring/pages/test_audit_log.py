"""The pages of the audit log speak in words."""

from __future__ import annotations

from typing import Any

import pytest
from django.test import Client
from django.utils.html import strip_tags

from monitoring.server.models import Operation, Via
from tests.support.fake_admin import FakeCluster
from txstore.errors import TxnOutcome


@pytest.mark.django_db
def test_an_outcome_is_shown_in_words(
    admin_client: Client, cluster: FakeCluster, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.ALLOWED_HOSTS = ["testserver"]
    monkeypatch.setattr("monitoring.shared_log.catch_up", lambda: None)
    row = Operation.objects.create(by="ada", via=Via.COMMAND, what="restore", outcome=TxnOutcome.DID_NOT_HAPPEN)
    for path in ("/admin/txstore/operation/", f"/admin/txstore/operation/{row.pk}/change/"):
        text = strip_tags(admin_client.get(path).content.decode())
        assert "did not happen" in text
        assert "did_not_happen" not in text
