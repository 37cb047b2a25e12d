"""A page returns 400 for query parameters that it cannot parse. A server fault still gives 500."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import User

from monitoring.server.pages import docs

HUGE_NUMBER = "9" * 30


@pytest.fixture
def staff(client: Any) -> Any:
    client.force_login(User.objects.get(username="admin"))
    client.raise_request_exception = False
    return client


@pytest.mark.parametrize(
    "address",
    [
        f"/admin/auth/group/?id__in={HUGE_NUMBER}",
        "/admin/auth/user/?date_joined__year=-1",
        "/admin/auth/user/1/change/?_to_field=",
    ],
)
def test_unparsable_parameters_give_400(staff: Any, address: str) -> None:
    answer = staff.get(address.replace("/1/", f"/{User.objects.get(username='admin').pk}/"))
    assert answer.status_code == 400
    assert "cannot read the parameters" in answer.content.decode()


def test_a_server_fault_is_not_blamed_on_the_parameters(staff: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        raise ValueError("a fault")

    monkeypatch.setattr(docs, "render_page", fail)
    assert staff.get("/docs/").status_code == 500
    monkeypatch.setattr(docs, "render_page", lambda *_: {}["nothing"])
    assert staff.get("/docs/?p=1").status_code == 500
