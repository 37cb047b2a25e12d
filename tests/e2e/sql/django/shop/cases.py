"""Django's test runner runs these, for test_django.py."""

from decimal import Decimal
from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from django.core.management.color import no_style
from django.db import IntegrityError, NotSupportedError, connection, migrations, transaction
from django.db.migrations.state import ProjectState
from django.db.models import F, Sum
from django.test import TestCase, TransactionTestCase

from tests.e2e.sql.django.shop.models import Line, Order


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

    def test_a_schema_change_is_rolled_back_with_its_block(self) -> None:
        with transaction.atomic():
            with connection.schema_editor() as editor:
                editor.delete_model(Line)
            assert "shop_line" not in connection.introspection.table_names()
            transaction.set_rollback(True)
        assert Line.objects.count() == 3

    def test_the_admin(self) -> None:
        self.client.force_login(User.objects.create_superuser("root"))
        assert self.client.post("/admin/auth/group/add/", {"name": "staff"}).status_code == 302
        self.assertContains(self.client.get("/admin/auth/group/?q=STA"), str(Group.objects.get()))


class Commits(TransactionTestCase):
    def test_a_foreign_key_is_checked_at_the_commit(self) -> None:
        with pytest.raises(IntegrityError):
            Line.objects.create(order_id=7, number=1, price=1)

    def test_flush_empties_the_tables_that_refer_to_its_own(self) -> None:
        rows("CREATE TABLE gifts (id INT PRIMARY KEY, paid_by BIGINT REFERENCES shop_order ON DELETE RESTRICT)")
        self.addCleanup(rows, "DROP TABLE gifts")
        order = Order.objects.create(email="bob@example.com")
        Line.objects.create(order=order, number=1, price=1)
        rows(f"INSERT INTO gifts VALUES (1, {order.pk})")
        with pytest.raises(NotSupportedError, match="cannot truncate a table referenced in a foreign key"):
            connection.ops.execute_sql_flush(connection.ops.sql_flush(no_style(), ["shop_order", "shop_line"]))
        assert Line.objects.exists()
        connection.ops.execute_sql_flush(connection.ops.sql_flush(no_style(), ["shop_order"], allow_cascade=True))
        assert (Order.objects.count(), Line.objects.count(), rows("TABLE gifts")) == (0, 0, [])

    def test_flush_empties_tables_that_refer_to_each_other(self) -> None:
        rows("CREATE TABLE hens (id INT PRIMARY KEY, egg INT); CREATE TABLE eggs (id INT PRIMARY KEY, hen INT)")
        self.addCleanup(rows, "DROP TABLE hens, eggs")
        rows("INSERT INTO hens VALUES (1, 1); INSERT INTO eggs VALUES (1, 1)")
        rows("ALTER TABLE hens ADD FOREIGN KEY (egg) REFERENCES eggs")
        rows("ALTER TABLE eggs ADD FOREIGN KEY (hen) REFERENCES hens")
        connection.ops.execute_sql_flush(connection.ops.sql_flush(no_style(), ["hens", "eggs"]))
        assert rows("TABLE hens UNION TABLE eggs") == []

    def test_the_lines_of_an_order_are_on_one_shard(self) -> None:
        order = Order.objects.create(email="bob@example.com")
        with transaction.atomic():
            assert Order.objects.select_for_update().get(pk=order.pk) == order
        assert order.line_set.explain().count("\n  s") == 1

    def test_python_in_a_migration_changes_rows_and_the_schema(self) -> None:
        def forwards(_: object, editor: Any) -> None:
            Order.objects.create(email="ada@example.com")
            editor.execute('ALTER TABLE shop_order ALTER email TYPE varchar(80) COLLATE "C"')
            Order.objects.update(email="bob@example.com")

        migration = migrations.Migration("collate", "shop")
        migration.operations = [migrations.RunPython(forwards)]
        with connection.schema_editor() as editor:
            migration.apply(ProjectState(), editor)
        assert Order.objects.get().email == "bob@example.com"

    def test_a_materialized_view_changes_only_when_it_is_refreshed(self) -> None:
        Order.objects.create(email="a;b")
        create = "CREATE MATERIALIZED VIEW IF NOT EXISTS Kept AS SELECT email FROM shop_order WHERE email LIKE '%;%'"
        rows(f"-- a script\n{create} WITH DATA; CREATE UNIQUE INDEX ON kept (email);")
        Order.objects.create(email="c;d")
        assert rows(f"{create}; TABLE kept") == [("a;b",)]
        assert rows("REFRESH MATERIALIZED VIEW CONCURRENTLY kept; TABLE kept ORDER BY 1") == [("a;b",), ("c;d",)]
        rows("DROP MATERIALIZED VIEW kept")
        assert Order.objects.count() == 2
        assert not any("kept" in name for name in connection.introspection.table_names(include_views=True))


def rows(sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        while cursor.nextset():
            pass
        return cursor.fetchall() if cursor.description else []
