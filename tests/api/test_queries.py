"""A page says 400 when it cannot read what stands in its address; a fault of the server stays a fault."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import User

from txstore.pages import docs

BEYOND = "9" * 30


@pytest.fixture
def staff(client: Any) -> Any:
    client.force_login(User.objects.get(username="admin"))
    client.raise_request_exception = False
    return client


@pytest.mark.parametrize(
    "address",
    [
        f"/admin/auth/group/?id__in={BEYOND}",
        "/admin/auth/user/?date_joined__year=-1",
        "/admin/auth/user/1/change/?_to_field=",
    ],
)
def test_parameters_that_a_page_cannot_read_are_told_400(staff: Any, address: str) -> None:
    answer = staff.get(address.replace("/1/", f"/{User.objects.get(username='admin').pk}/"))
    assert answer.status_code == 400
    assert "cannot read the parameters" in answer.content.decode()


def test_a_fault_of_the_server_is_no_fault_of_the_address(staff: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        raise ValueError("a fault")

    monkeypatch.setattr(docs, "whole", fail)
    assert staff.get("/docs/").status_code == 500
    monkeypatch.setattr(docs, "whole", lambda *_: {}["nothing"])
    assert staff.get("/docs/?p=1").status_code == 500
