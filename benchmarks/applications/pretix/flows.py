"""The flows of a tour through pretix: what an organizer, buyers, other programs and the scheduler do."""

import re
from datetime import timedelta
from io import StringIO

from catalog import API_TOKEN, DEVICE_TOKEN, MANAGER, ORGANIZER, PASSWORD, SERIES
from django.core.management import call_command
from django.db import transaction
from django.utils.timezone import now
from django_scopes import scopes_disabled
from pretix.base.models import CheckinList, Customer, Event, Order, OrderPosition, OutgoingMail, SubEvent
from touring import MAX_TOURS, Tour, flow
from visitors import Browser, RestClient

OFFICE = f"/control/organizer/{ORGANIZER}"
EVENTS = f"/control/event/{ORGANIZER}"
EVENT = f"{EVENTS}/festival"
SHOP = f"/{ORGANIZER}/festival"
API = f"/api/v1/organizers/{ORGANIZER}"
EVENT_API = f"{API}/events/festival"
PAGE_SIZE = 25
REST_PAGE_SIZE = 50

manager = Browser()
accounting = RestClient(f"Token {API_TOKEN}")
scanner = RestClient(f"Device {DEVICE_TOKEN}")
last_sync = {"modified_since": now().isoformat()}

# The flows' rows are looked up once, so that no look-up warms a plan. Most lists have a row for each tour.
with scopes_disabled():
    festival = Event.objects.get(slug="festival")
    tickets = list(festival.items.filter(admission=True).order_by("pk"))
    question = festival.questions.get()
    entrances = {each.event.slug: each.pk for each in CheckinList.objects.filter(name="Entrance")}
    dates = list(SubEvent.objects.order_by("pk")[:MAX_TOURS])
    orders = festival.orders.select_related("invoice_address").order_by("pk")
    order_count = orders.count()
    invoiced = list(orders.filter(status=Order.STATUS_PAID, invoices__isnull=False)[: 2 * MAX_TOURS])
    paid = invoiced[::2]
    to_cancel = invoiced[1::2]
    admitted = OrderPosition.objects.filter(order__event=festival, order__status=Order.STATUS_PAID, positionid=1)
    unscanned = list(admitted.filter(all_checkins=None).order_by("-pk")[:MAX_TOURS])
    voucher_count = festival.vouchers.count()
    vouchers = list(festival.vouchers.filter(redeemed=0).order_by("-code")[:MAX_TOURS])
    customers = list(Customer.objects.filter(orders__isnull=False).distinct().order_by("pk")[:MAX_TOURS])


def later_page(tour: Tour, rows: int, size: int = PAGE_SIZE) -> int:
    """Returns a page in the second half of a list that has at least `rows` rows."""
    pages = max(rows // size, 1)
    return tour.rng.randint(pages // 2 + 1, pages)


def browse(path: str, page: int):
    return manager.get(path, f"Page {page}", {"page": page})


# The organizer looks around.


@flow
def log_in(tour: Tour):
    manager.forget_cookies()
    return [
        manager.get("/control/login", "Log in"),
        manager.post("/control/login", {"email": MANAGER, "password": PASSWORD}, "Your upcoming events"),
    ]


@flow
def dashboard(tour: Tour):
    return manager.get("/control/", "Your upcoming events"), manager.get("/control/widgets.json", "Festival")


@flow
def event_list(tour: Tour):
    return manager.get("/control/events/", "Concert5")


@flow
def event_dashboard(tour: Tour):
    return [
        manager.get(f"{EVENT}/", "Festival"),
        manager.get(f"{EVENT}/widgets.json", "Total revenue"),
        manager.get(f"{EVENT}/dashboard/partials/logs", "/orders/"),
    ]


@flow
def order_list(tour: Tour):
    return manager.get(f"{EVENT}/orders/", "Buyer Number")


@flow
def order_list_later_page(tour: Tour):
    return browse(f"{EVENT}/orders/", later_page(tour, order_count))


@flow
def order_list_filtered(tour: Tour):
    query = {"status": "ne", "item": tickets[tour.number % 2].pk, "ordering": "-total"}
    page = manager.get(f"{EVENT}/orders/", "Buyer Number", query)
    assert "label-success" not in page.text, "a paid order is listed"
    return page


@flow
def order_search(tour: Tour):
    order = paid[tour.number]
    return manager.get(f"{EVENT}/orders/", order.code, {"query": order.invoice_address.name_cached})


@flow
def order_search_in_all_events(tour: Tour):
    order = paid[tour.number]
    return manager.get("/control/search/orders/", order.code, {"query": order.email})


@flow
def payment_search(tour: Tour):
    code = paid[tour.number].code
    return manager.get("/control/search/payments/", f"/orders/{code}/", {"query": code})


@flow
def typeahead(tour: Tour):
    code = paid[tour.number].code
    return manager.get("/control/nav/typeahead/", code, {"query": code[:4]})


@flow
def order_details(tour: Tour):
    order = paid[tour.number]
    return manager.get(f"{EVENT}/orders/{order.code}/", order.email)


@flow
def sales_overview(tour: Tour):
    return manager.get(f"{EVENT}/orders/overview/", "Supporter")


@flow
def quota_list(tour: Tour):
    return manager.get(f"{EVENT}/quotas/", "Shirts")


@flow
def date_list(tour: Tour):
    return manager.get(f"{EVENTS}/{SERIES}/subevents/", "Guided tour")


@flow
def voucher_list_later_page(tour: Tour):
    return browse(f"{EVENT}/vouchers/", later_page(tour, voucher_count))


@flow
def voucher_search(tour: Tour):
    code = vouchers[tour.number].code
    return manager.get(f"{EVENT}/vouchers/", code, {"filter-search": code[:8]})


@flow
def waiting_list(tour: Tour):
    return manager.get(f"{EVENT}/waitinglist/", "@example.org</")


@flow
def attendee_list_later_page(tour: Tour):
    return browse(f"{EVENT}/checkinlists/{entrances['festival']}/", later_page(tour, order_count))


@flow
def event_log_later_page(tour: Tour):
    return browse(f"{EVENT}/logs/", later_page(tour, order_count))


@flow
def customer_list(tour: Tour):
    return manager.get(f"{OFFICE}/customers", "Customer Number")


@flow
def customer_details(tour: Tour):
    customer = customers[tour.number]
    return manager.get(f"{OFFICE}/customer/{customer.identifier}/", customer.email)


# Buyers visit the shop.


@flow
def shop_front_page(tour: Tour):
    return Browser().get(f"{SHOP}/", f"item_{tickets[0].pk}")


@flow
def shop_calendar(tour: Tour):
    buyer = Browser()
    date = dates[tour.number]
    return [
        buyer.get(f"/{ORGANIZER}/{SERIES}/", f"/{SERIES}/{date.pk}/", {"date": f"{date.date_from:%Y-%m}"}),
        buyer.get(f"/{ORGANIZER}/{SERIES}/{date.pk}/", "Supporter"),
    ]


@flow
def cart_with_voucher(tour: Tour):
    buyer = Browser()
    code = vouchers[tour.number].code
    field = f"item_{tickets[0].pk}"
    return [
        buyer.get(f"{SHOP}/redeem", field, {"voucher": code}),
        buyer.post(f"{SHOP}/cart/add", {field: 1, "_voucher_code": code}, "successfully added"),
        buyer.post(f"{SHOP}/cart/clear", {}, "Your cart is now empty"),
    ]


@flow
def checkout(tour: Tour):
    buyer = Browser()
    email = f"visitor{tour.number}@example.org"
    pages = [
        buyer.post(f"{SHOP}/cart/add", {f"item_{tickets[0].pk}": 2}, "successfully added"),
        buyer.get(f"{SHOP}/checkout/start", "Continue as a guest"),
        buyer.post(f"{SHOP}/checkout/customer/", {"customer_mode": "guest"}, "Your town"),
    ]
    form = {"email": email, "is_business": "individual", "transmission_type": "email"}
    for position in re.findall(r'name="(\d+)-attendee_name_parts_0"', pages[-1].text):
        form[f"{position}-attendee_name_parts_0"] = "Visitor"
        form[f"{position}-attendee_name_parts_1"] = f"Number{tour.number}"
        form[f"{position}-question_{question.pk}"] = "Town 1"
    pages += [
        buyer.post(f"{SHOP}/checkout/questions/", form, "Bank transfer"),
        buyer.post(f"{SHOP}/checkout/payment/", {"payment": "banktransfer"}, "Place binding order"),
        buyer.post(f"{SHOP}/checkout/confirm/", {}, "Your order has been placed successfully"),
    ]
    with tour.untimed(), scopes_disabled():
        assert OutgoingMail.objects.filter(order__email=email, status=OutgoingMail.STATUS_SENT).exists()
    return pages


@flow
def buyers_order_page(tour: Tour):
    order = paid[tour.number]
    return Browser().get(f"{SHOP}/order/{order.code}/{order.secret}/", "Guest Number")


# The organizer changes orders.


@flow
def comment_on_order(tour: Tour):
    form = {"comment": f"Called in tour {tour.number}"}
    return manager.post(f"{EVENT}/orders/{paid[tour.number].code}/comment", form, "The comment has been updated")


@flow
def mark_order_paid(tour: Tour):
    with tour.untimed(), scopes_disabled():
        code, total = orders.filter(status=Order.STATUS_PENDING).values_list("code", "total")[0]
    form = {"status": "p", "amount": total, "payment_date": now().date()}
    return manager.post(f"{EVENT}/orders/{code}/transition", form, "The payment has been created")


@flow
def cancel_order(tour: Tour):
    form = {"status": "c", "cancel_invoice": "on", "send_email": "on"}
    return manager.post(f"{EVENT}/orders/{to_cancel[tour.number].code}/transition", form, "order has been canceled")


# Other programs use the REST API.


@flow
def rest_order_list(tour: Tour):
    page = accounting.get(f"{EVENT_API}/orders/", {"page": later_page(tour, order_count, REST_PAGE_SIZE)})
    assert len(page.json()["results"]) == REST_PAGE_SIZE
    return page


@flow
def rest_changed_orders(tour: Tour):
    page = accounting.get(f"{API}/orders/", last_sync)
    last_sync["modified_since"] = page["X-Page-Generated"]
    assert paid[tour.number].code in [order["code"] for order in page.json()["results"]]
    return page


@flow
def rest_invoice_list(tour: Tour):
    page = accounting.get(
        f"{API}/invoices/", {"page": later_page(tour, order_count // 2, REST_PAGE_SIZE), "ordering": "nr"}
    )
    assert len(page.json()["results"]) == REST_PAGE_SIZE
    return page


@flow
def rest_edit_product(tour: Tour):
    description = {"en": f"Edition {tour.number}"}
    item = accounting.patch(f"{EVENT_API}/items/{tickets[-1].pk}/", {"description": description})
    assert item.json()["description"] == description
    return item


@flow
def check_in_search(tour: Tour):
    ticket = unscanned[tour.number]
    query = {"list": entrances["festival"], "search": ticket.attendee_name_cached}
    page = scanner.get(f"{API}/checkinrpc/search/", query)
    assert ticket.pk in [position["id"] for position in page.json()["results"]]
    return page


@flow
def check_in(tour: Tour):
    scan = {"lists": [entrances["festival"]], "secret": unscanned[tour.number].secret}
    result = scanner.post(f"{API}/checkinrpc/redeem/", scan)
    assert result.json()["status"] == "ok"
    return result


# A test order and a draft of an event are made, and deleted with all that refers to them.


@flow
def rest_create_order(tour: Tour):
    answers = [{"question": question.pk, "answer": "Town 1", "options": []}]
    order = {
        "code": f"TEST{tour.number}",
        "testmode": True,
        "email": f"tester{tour.number}@example.org",
        "payment_provider": "banktransfer",
        "invoice_address": {"name": "Tester", "country": "DE"},
        "positions": [{"item": tickets[0].pk, "answers": answers}] * 3,
    }
    created = accounting.post(f"{EVENT_API}/orders/", order)
    assert len(created.json()["positions"]) == 3
    return created


@flow
def delete_order(tour: Tour):
    return manager.post(f"{EVENT}/orders/TEST{tour.number}/delete", {}, "The order has been deleted")


@flow
def rest_copy_event(tour: Tour):
    slug = f"draft{tour.number}"
    event = {"name": {"en": "Draft"}, "slug": slug, "date_from": "2041-06-01T18:00:00Z", "currency": "EUR"}
    new_vouchers = [{"code": f"DRAFT{tour.number}X{number}", "tag": "crew"} for number in range(10)]
    return [
        accounting.post(f"{API}/events/?clone_from=festival", event),
        accounting.post(f"{API}/events/{slug}/vouchers/batch_create/", new_vouchers),
    ]


@flow
def delete_event(tour: Tour):
    slug = f"draft{tour.number}"
    return manager.post(f"{EVENTS}/{slug}/delete/", {"slug": slug}, "The event has been deleted")


# Exports and the scheduler read many rows.


@flow
def export_orders(tour: Tour):
    """This export sends seven statements for each order, so a large event's would outnumber all the other flows'."""
    form = {"exporter": "orderlist", "orderlist-_format": "orders:default"}
    return manager.post(f"{EVENTS}/concert5/orders/export/do", form, "Buyer Number")


@flow
def export_vouchers(tour: Tour):
    return manager.get(f"{EVENT}/vouchers/", vouchers[tour.number].code, {"download": "yes"})


@flow
def periodic_tasks(tour: Tour):
    """Runs all of the scheduler's tasks, of which one finds an overdue order. It would take several in any order."""
    with tour.untimed(), scopes_disabled(), transaction.atomic():
        order = tour.rng.choice(list(orders.filter(status=Order.STATUS_EXPIRED)))
        order.status = Order.STATUS_PENDING
        order.expires = now() - timedelta(days=30)
        order.save(update_fields=["status", "expires"])
        order.create_transactions()
    errors = StringIO()
    call_command("runperiodic", stdout=errors)
    assert not errors.getvalue(), errors.getvalue()
    with tour.untimed(), scopes_disabled():
        order.refresh_from_db()
    assert order.status == Order.STATUS_EXPIRED
    return order.code
