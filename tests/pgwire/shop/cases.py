"""Django's test runner runs these, for test_tools.py."""

from decimal import Decimal

import pytest
from django.contrib.auth.models import Group, User
from django.db import IntegrityError, transaction
from django.db.models import F, Sum
from django.test import TestCase, TransactionTestCase

from tests.pgwire.shop.models import Line, Order


class Orders(TestCase):
    @classmethod
    def setUpTestData(cls) -> None:
        cls.order = Order.objects.create(email="\u00c4da@example.com", notes={"gift": True})
        Line.objects.bulk_create([Line(order=cls.order, number=n, price="1.50") for n in range(3)])

    def test_queries(self) -> None:
        Line.objects.filter(number=0).update(price=F("price") * 2)
        found = Order.objects.filter(email__istartswith="\u00e4DA", notes__gift=True).annotate(total=Sum("line__price"))
        assert [each.total for each in found.iterator()] == [Decimal("6.00")]

    def test_a_savepoint_survives_a_duplicate(self) -> None:
        with pytest.raises(IntegrityError), transaction.atomic():
            Order.objects.create(email=self.order.email)
        assert self.order.delete()[0] == 4

    def test_the_admin(self) -> None:
        self.client.force_login(User.objects.create_superuser("root"))
        assert self.client.post("/admin/auth/group/add/", {"name": "staff"}).status_code == 302
        self.assertContains(self.client.get("/admin/auth/group/?q=STA"), str(Group.objects.get()))


class Commits(TransactionTestCase):
    def test_a_foreign_key_is_checked_at_the_commit(self) -> None:
        with pytest.raises(IntegrityError):
            Line.objects.create(order_id=7, number=1, price=1)

    def test_the_lines_of_an_order_are_on_one_shard(self) -> None:
        order = Order.objects.create(email="bob@example.com")
        with transaction.atomic():
            assert Order.objects.select_for_update().get(pk=order.pk) == order
        assert order.line_set.explain().count("\n") == 1
