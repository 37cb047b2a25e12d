"""Checks who may register and remove the instances of services."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import Group, User

from monitoring.server.services import registry
from txstore.errors import Forbidden, TooLarge

pytestmark = pytest.mark.django_db
TTL: dict[str, Any] = {"address": "here:1", "kind": "ttl", "path": "/", "ttl_s": 600}


def user(name: str, group: str) -> User:
    created = User.objects.create(username=name)
    created.groups.add(Group.objects.get(name=group))
    return created


def test_an_instance_belongs_to_its_user_and_only_operators_order_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    alice = user("alice", "writers")
    bob = user("bob", "writers")
    olga = user("olga", "operators")
    monkeypatch.setattr(registry, "MAX_PER_USER", 1)
    registry.register(alice, "shop", "one", **TTL)
    with pytest.raises(Forbidden):
        registry.register(bob, "shop", "one", **{**TTL, "address": "elsewhere:1"})
    with pytest.raises(Forbidden):
        registry.remove(bob, "shop", "one")
    with pytest.raises(Forbidden):
        registry.register(bob, "shop", "two", **{**TTL, "kind": "http"})
    with pytest.raises(TooLarge):
        registry.register(alice, "shop", "two", **TTL)
    assert registry.instances("shop") == [("one", "here:1", "")]
    assert registry.register(olga, "shop", "one", **{**TTL, "kind": "tcp"}).failure == "it has not been probed yet"
    with pytest.raises(Forbidden):
        registry.remove(alice, "shop", "one")
    registry.remove(olga, "shop", "one")
    assert registry.instances("shop") == []
