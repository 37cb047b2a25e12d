"""Creates the shop's tables, triggers and first rows."""

from __future__ import annotations

from django.core.management import call_command
from django.db import connection

from tests.e2e.moving.shop import plan
from tests.e2e.moving.shop.models import Customer, Product, Till, Voucher

# The journal has no key, so that nothing keeps a transaction from being applied twice.
_DEFINITIONS = """
CREATE SEQUENCE shop_invoices;
CREATE TABLE shop_journal (
    client int NOT NULL, step int NOT NULL, attempt int NOT NULL, invoice bigint DEFAULT nextval('shop_invoices')
);
CREATE TABLE shop_visit (client int NOT NULL, step int NOT NULL, age int NOT NULL, referrer text);

CREATE FUNCTION shop_add_up() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    changed_order bigint;
    amount numeric;
    buyer bigint;
BEGIN
    IF TG_OP = 'INSERT' THEN
        changed_order := NEW.order_id;
        amount := NEW.price;
    ELSE
        changed_order := OLD.order_id;
        amount := -OLD.price;
    END IF;
    UPDATE shop_order SET total = total + amount WHERE id = changed_order RETURNING customer_id INTO buyer;
    UPDATE shop_customer SET spent = spent + amount WHERE id = buyer;
    RETURN NULL;
END $$;
CREATE TRIGGER add_up AFTER INSERT OR DELETE ON shop_line FOR EACH ROW EXECUTE FUNCTION shop_add_up();

CREATE FUNCTION shop_write_audit() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'INSERT' THEN
        INSERT INTO shop_audit (action, client, step) VALUES (TG_OP, NEW.client, NEW.step);
    ELSE
        INSERT INTO shop_audit (action, client, step) VALUES (TG_OP, OLD.client, OLD.step);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER write_audit AFTER INSERT OR DELETE ON shop_order FOR EACH ROW EXECUTE FUNCTION shop_write_audit();
"""


def install(clients: int) -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute(_DEFINITIONS)
    Customer.objects.bulk_create(
        Customer(email=f"{number}@example.org", settings={"theme": "dark", "limit": 1.50})
        for number in range(plan.CUSTOMERS)
    )
    Product.objects.bulk_create(Product(description=plan.long_text(0)) for _ in range(plan.PRODUCTS))
    for client in range(1, clients + 1):
        Till.objects.create(client=client)
        Voucher.objects.create(code=plan.voucher_code(client, 0), client=client, terms=plan.long_text(client))
