"""Generates what the buyers have done: customers, vouchers, waiting lists, and orders with all their records.

The rows are built in memory and inserted table by table, because pretix's own services would take most of an hour.
"""

import json
from collections import Counter, defaultdict
from datetime import datetime, timedelta
from decimal import Decimal
from random import Random
from string import ascii_lowercase

from catalog import EVENTS_START, SALES_START, Shop
from django.contrib.contenttypes.models import ContentType
from django.db.models import Model
from pretix.base import models

# These are the counts at scale 1.
ORDERS = 6500
CUSTOMERS = 1200
VOUCHERS = 3000
WAITING = 800
ROWS_AT_SCALE_1 = 100_000

SALES_PERIOD = timedelta(days=300)
PAYMENT_TERM = timedelta(days=14)
STATUSES = {"p": 80, "n": 10, "e": 6, "c": 4}  # paid, pending, expired and canceled, in percent
POSITIONS_IN_AN_ORDER = {1: 48, 2: 32, 3: 9, 4: 8, 8: 3}
TAX_RATE = Decimal(19)
CODE_LETTERS = "ABCDEFGHJKLMNPQRSTUVWXYZ379"

# A table comes after those that it refers to.
TABLES = (
    models.Customer,
    models.Voucher,
    models.WaitingListEntry,
    models.Order,
    models.InvoiceAddress,
    models.OrderPosition,
    models.QuestionAnswer,
    models.Transaction,
    models.OrderPayment,
    models.OrderRefund,
    models.Invoice,
    models.InvoiceLine,
    models.Checkin,
    models.LogEntry,
)


class Sales:
    """The rows of all shops, which `insert` writes."""

    def __init__(self, shops: list[Shop], scale: float, rng: Random) -> None:
        self._shops = shops
        self._rng = rng
        self._rows: dict[type[Model], list[Model]] = {table: [] for table in TABLES}
        self._unused_vouchers: dict[int, list[models.Voucher]] = defaultdict(list)  # by event
        self._invoice_counts: Counter[int] = Counter()  # by event
        self._channels = {each.organizer_id: each for each in models.SalesChannel.objects.filter(identifier="web")}
        self._logged_orders: list[tuple[models.LogEntry, models.Order]] = []
        for number, _, time in self._spread(CUSTOMERS * scale):
            self._add_customer(number, time)
        for number, shop, time in self._spread(VOUCHERS * scale):
            self._add_voucher(number, shop, time)
        for number, shop, time in self._spread(WAITING * scale):
            self._add_waiting(number, shop, time)
        for number, shop, time in self._spread(ORDERS * scale):
            self._add_order(number, shop, time)

    def insert(self) -> None:
        for table, rows in self._rows.items():
            for field in _automatic_times(table):
                field.auto_now = field.auto_now_add = False  # Django would replace the generated times.
            if table is models.LogEntry:
                for entry, order in self._logged_orders:
                    entry.object_id = order.pk
            table._base_manager.bulk_create(rows, batch_size=1000)

    def _spread(self, count: float) -> list[tuple[int, Shop, datetime]]:
        """Numbers `count` things, and gives each a shop, by the shops' shares, and a time later than the last."""
        shops = self._rng.choices(self._shops, [shop.share for shop in self._shops], k=round(count))
        return [(number, shop, SALES_START + SALES_PERIOD * (number / count)) for number, shop in enumerate(shops, 1)]

    def _add[Row: Model](self, table: type[Row], time: datetime, **values: object) -> Row:
        row = table(**{field.name: time for field in _automatic_times(table)} | values)
        self._rows[table].append(row)
        return row

    def _weighted[Choice](self, weights: dict[Choice, float]) -> Choice:
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _popular[Choice](self, choices: list[Choice]) -> Choice:
        """Draws by Zipf's law, so the first choice is the most frequent one."""
        return self._rng.choices(choices, [1 / rank for rank in range(1, len(choices) + 1)])[0]

    def _letters(self, count: int) -> str:
        return "".join(self._rng.choices(ascii_lowercase, k=count))

    def _add_customer(self, number: int, time: datetime) -> None:
        self._add(
            models.Customer,
            time,
            organizer=self._shops[0].event.organizer,
            identifier=f"C{number:06}",
            email=f"customer{number}@example.org",
            password="!",
            is_verified=True,
            **_name("Customer", number),
        )

    def _add_voucher(self, number: int, shop: Shop, time: datetime) -> None:
        voucher = self._add(
            models.Voucher,
            time,
            event=shop.event,
            code=f"{self._letters(10).upper()}{number:06}",
            tag=self._popular(["newsletter", "sponsors", "press", "crew", "artists"]),
            item=shop.tickets[0],
            block_quota=not shop.event.has_subevents and self._rng.random() < 0.1,
        )
        self._unused_vouchers[shop.event.pk].append(voucher)

    def _add_waiting(self, number: int, shop: Shop, time: datetime) -> None:
        self._add(
            models.WaitingListEntry,
            time,
            event=shop.event,
            subevent=self._popular(shop.dates),
            item=self._popular(shop.tickets),
            email=f"waiting{number}@example.org",
        )

    def _add_order(self, number: int, shop: Shop, time: datetime) -> None:
        organizer = shop.event.organizer
        status = self._weighted(STATUSES)
        customer = None
        if organizer == self._shops[0].event.organizer and self._rng.random() < 0.3:
            customer = self._rng.choice(self._rows[models.Customer])
        order = self._add(
            models.Order,
            time,
            organizer=organizer,
            event=shop.event,
            code=_order_code(number),
            status=status,
            customer=customer,
            email=customer.email if customer else f"buyer{number}@example.org",
            locale="en",
            secret=self._letters(16),
            internal_secret=self._letters(16),
            datetime=time,
            expires=EVENTS_START if status == "n" else time + PAYMENT_TERM,
            expiry_reminder_sent=status == "n" and time < SALES_START + SALES_PERIOD - PAYMENT_TERM,
            cancellation_date=time + timedelta(days=3) if status == "c" else None,
            sales_channel=self._channels[organizer.pk],
            meta_info="{}",
        )
        address = self._add(
            models.InvoiceAddress,
            time,
            order=order,
            street=f"Street {number}",
            zipcode=f"{10000 + number % 80000}",
            city=f"Town {number % 200}",
            country="DE",
            **_name("Buyer", number),
        )
        count = self._weighted(POSITIONS_IN_AN_ORDER)
        date = self._popular(shop.dates)
        positions = [self._add_position(shop, order, place, date) for place in range(1, count + 1)]
        order.total = sum(position.price for position in positions)
        self._log(order, "pretix.event.order.placed", time)
        self._log(order, "pretix.event.order.email.order_placed", time + timedelta(seconds=2), **_mail(order))
        self._add_payment(shop, order)
        if status in "pc" and self._rng.random() < 0.6:
            self._add_invoice(order, address, positions)
        if status == "p" and self._rng.random() < 0.35:
            for position in positions:
                self._add_checkin(shop, position)

    def _add_position(
        self, shop: Shop, order: models.Order, place: int, date: models.SubEvent | None
    ) -> models.OrderPosition:
        number = len(self._rows[models.OrderPosition]) + 1
        size = self._rng.choice(shop.sizes) if place > 1 and self._rng.random() < 0.15 else None
        item = size.item if size else self._popular(shop.tickets)
        sold = {
            "order": order,
            "positionid": place,
            "item": item,
            "variation": size,
            "subevent": date,
            "price": item.default_price,
            "tax_rule": item.tax_rule,
            "tax_rate": TAX_RATE,
            "tax_value": round(item.default_price * TAX_RATE / (100 + TAX_RATE), 2),
        }
        position = self._add(
            models.OrderPosition,
            order.datetime,
            organizer=order.organizer,
            secret=self._letters(32),
            web_secret=self._letters(16),
            pseudonymization_id=f"P{number:09}",
            **sold,
            **({} if size else _name("Guest", number, prefix="attendee_")),
        )
        vouchers = self._unused_vouchers[shop.event.pk]
        if item == shop.tickets[0] and order.status in "pn" and vouchers and self._rng.random() < 0.25:
            position.voucher = vouchers.pop(self._rng.randrange(len(vouchers)))
            position.voucher.redeemed = 1
        if item in shop.tickets[:2] and self._rng.random() < 0.6:
            town = f"Town {self._popular(list(range(40)))}"
            self._add(
                models.QuestionAnswer, order.datetime, orderposition=position, question=shop.question, answer=town
            )
        self._add(models.Transaction, order.datetime, datetime=order.datetime, count=1, **sold)
        if order.status in "ec":
            end = order.cancellation_date or order.expires
            self._add(models.Transaction, end, datetime=end, count=-1, **sold)
        return position

    def _add_payment(self, shop: Shop, order: models.Order) -> None:
        """Adds the payment, and what became of it: the order was paid, perhaps refunded, or it expired."""
        was_paid = order.status in "pc"
        paid = order.datetime + timedelta(days=2)
        common = {"order": order, "local_id": 1, "amount": order.total, "provider": "banktransfer"}
        payment = self._add(
            models.OrderPayment,
            order.datetime,
            state="confirmed" if was_paid else "pending",
            payment_date=paid if was_paid else None,
            **common,
        )
        if was_paid:
            self._log(order, "pretix.event.order.payment.confirmed", paid, local_id=1, provider="banktransfer")
            self._log(order, "pretix.event.order.paid", paid + timedelta(seconds=1), provider="banktransfer")
        if order.status == "e":
            self._log(order, "pretix.event.order.expired", order.expires)
        if order.status == "c":
            time = order.cancellation_date
            self._add(
                models.OrderRefund, time, payment=payment, state="done", source="admin", execution_date=time, **common
            )
            self._log(order, "pretix.event.order.canceled", time).user = shop.manager

    def _add_invoice(
        self, order: models.Order, address: models.InvoiceAddress, positions: list[models.OrderPosition]
    ) -> None:
        self._invoice_counts[order.event.pk] += 1
        prefix = f"{order.event.slug.upper()}-"
        number = f"{self._invoice_counts[order.event.pk]:05}"
        invoice = self._add(
            models.Invoice,
            order.datetime,
            order=order,
            organizer=order.organizer,
            event=order.event,
            prefix=prefix,
            invoice_no=number,
            full_invoice_no=prefix + number,
            date=order.datetime.date(),
            invoice_from="Street 1",
            invoice_from_name=order.organizer.name,
            invoice_to=f"{address.name_cached}\n{address.street}\n{address.zipcode} {address.city}",
            invoice_to_name=address.name_cached,
            transmission_status="completed",
            sent_to_organizer=False,
        )
        for position in positions:
            self._add(
                models.InvoiceLine,
                order.datetime,
                invoice=invoice,
                position=position.positionid,
                description=str(position.item.name),
                item=position.item,
                variation=position.variation,
                subevent=position.subevent,
                gross_value=position.price,
                tax_value=position.tax_value,
                tax_rate=TAX_RATE,
                tax_name="VAT",
            )

    def _add_checkin(self, shop: Shop, position: models.OrderPosition) -> None:
        time = position.order.datetime + timedelta(days=5, seconds=position.positionid)
        self._add(models.Checkin, time, position=position, list=shop.entrance, datetime=time, device=shop.scanner)
        details = {"position": None, "positionid": position.positionid, "list": shop.entrance.pk, "type": "entry"}
        entry = self._log(position.order, "pretix.event.checkin", time, datetime=time.isoformat(), **details)
        entry.device = shop.scanner

    def _log(self, order: models.Order, action: str, time: datetime, **details: object) -> models.LogEntry:
        entry = self._add(
            models.LogEntry,
            time,
            content_type=ContentType.objects.get_for_model(order),
            organizer=order.organizer,
            event=order.event,
            action_type=action,
            data=json.dumps(details),
        )
        self._logged_orders.append((entry, order))
        return entry


def _automatic_times(table: type[Model]) -> list:
    """Returns the fields that Django sets to the present time."""
    fields = table._meta.concrete_fields
    return [field for field in fields if getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False)]


def _order_code(number: int) -> str:
    """Returns five letters that look random, and differ for each number."""
    base = len(CODE_LETTERS)
    scattered = number * 7_368_787 % base**5
    return "".join(CODE_LETTERS[scattered // base**place % base] for place in range(5))


def _name(role: str, number: int, prefix: str = "") -> dict[str, object]:
    parts = {"_scheme": "given_family", "given_name": role, "family_name": f"Number{number:06}"}
    return {f"{prefix}name_parts": parts, f"{prefix}name_cached": f"{role} Number{number:06}"}


def _mail(order: models.Order) -> dict[str, str]:
    text = f"We have received the order {order.code}. Please transfer {order.total} EUR to Account 1 at Bank 1.\n"
    return {"recipient": order.email, "subject": f"Order {order.code}", "message": text * 4}
