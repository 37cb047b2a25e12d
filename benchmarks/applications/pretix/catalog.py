"""Generates what the organizers have set up: their teams, events, products, quotas and check-in lists."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from pretix.base.models import (
    CheckinList,
    Device,
    Event,
    Item,
    ItemVariation,
    Organizer,
    Question,
    SubEvent,
    User,
)

ORGANIZER = "large"
MANAGER = "manager@example.org"
PASSWORD = "only-for-the-benchmark"
API_TOKEN = "benchmarktoken"
DEVICE_TOKEN = "benchmarkdevice"
SERIES = "museum"
DATES_OF_THE_SERIES = 60

# The dates are fixed, so that a seed always gives the same rows. The shops stay open until the events begin.
SALES_START = datetime(2025, 1, 5, tzinfo=UTC)
EVENTS_START = datetime(2040, 6, 1, 18, tzinfo=UTC)

# These are each event's organizer, its slug, and its share of the orders.
EVENTS = [
    (ORGANIZER, "festival", 45),
    (ORGANIZER, "conference", 16),
    (ORGANIZER, SERIES, 12),
    *((ORGANIZER, f"concert{number}", share) for number, share in enumerate((6, 4, 3, 2, 1), 1)),
    *((f"small{number}", f"show{show}", 1) for number in range(1, 6) for show in (1, 2)),
]
TICKET_PRICES = {"Regular": 49, "Reduced": 29, "Day pass": 25, "Weekend": 79, "Supporter": 150, "Child": 10}
PLUGINS = ("banktransfer", "checkinlists", "reports", "sendmail", "statistics", "ticketoutputpdf")


@dataclass(frozen=True)
class Shop:
    """An event with all that an order can refer to."""

    event: Event
    share: int
    tickets: list[Item]  # the best seller first
    sizes: list[ItemVariation]  # of the shirt
    question: Question
    dates: list[SubEvent | None]  # only None, unless the event is a series
    entrance: CheckinList
    scanner: Device
    manager: User


def create_shops() -> list[Shop]:
    organizers = {slug: _create_organizer(slug) for slug in dict.fromkeys(slug for slug, _, _ in EVENTS)}
    return [
        _create_shop(organizers[organizer], slug, share, EVENTS_START + timedelta(weeks=number))
        for number, (organizer, slug, share) in enumerate(EVENTS)
    ]


def _create_organizer(slug: str) -> Organizer:
    is_large = slug == ORGANIZER
    suffix = "" if is_large else slug
    organizer = Organizer.objects.create(name=f"Organizer {slug}", slug=slug, plugins="pretix.plugins.banktransfer")
    organizer.settings.customer_accounts = is_large
    team = organizer.teams.create(
        name="Managers", all_events=True, all_event_permissions=True, all_organizer_permissions=True
    )
    team.members.add(User.objects.create_user(suffix + MANAGER, PASSWORD, fullname=f"Manager {slug}"))
    team.tokens.create(name="Accounting", token=API_TOKEN + suffix)
    organizer.devices.create(
        name="Scanner",
        all_events=True,
        initialized=SALES_START,
        api_token=DEVICE_TOKEN + suffix,
        unique_serial=f"SCANNER{organizer.pk}",
        initialization_token=f"initialized{organizer.pk}",
    )
    return organizer


def _create_shop(organizer: Organizer, slug: str, share: int, start: datetime) -> Shop:
    event = organizer.events.create(
        name=slug.title(),
        slug=slug,
        date_from=start,
        currency="EUR",
        location="Hall 1",
        live=True,
        has_subevents=slug == SERIES,
        plugins=",".join(f"pretix.plugins.{name}" for name in PLUGINS),
    )
    _configure(event)
    tickets, sizes = _create_products(event)
    question = event.questions.create(question="Your town", type=Question.TYPE_STRING, identifier="TOWN")
    question.items.set(tickets[:2])
    dates = [None]
    if event.has_subevents:
        days = (start + timedelta(days=day) for day in range(DATES_OF_THE_SERIES))
        dates = [event.subevents.create(name="Guided tour", date_from=day, active=True) for day in days]
    for date in dates:
        event.quotas.create(name="Admission", size=1_000_000, subevent=date).items.set(tickets)
        shirts = event.quotas.create(name="Shirts", size=500_000, subevent=date)
        shirts.items.add(sizes[0].item)
        shirts.variations.set(sizes)
    entrance = event.checkin_lists.create(name="Entrance", all_products=True)
    event.checkin_lists.create(name="Lounge", all_products=False).limit_products.add(tickets[-2])
    manager = organizer.teams.get().members.get()
    return Shop(event, share, tickets, sizes, question, dates, entrance, organizer.devices.get(), manager)


def _configure(event: Event) -> None:
    """Makes the choices of an organizer who takes bank transfers and sends invoices."""
    event.set_defaults()
    choices = {
        "contact_mail": "office@example.org",
        "invoice_generate": "True",
        "invoice_address_from_name": event.organizer.name,
        "invoice_address_from": "Street 1",
        "payment_banktransfer__enabled": True,
        "payment_banktransfer_bank_details_type": "other",
        "payment_banktransfer_bank_details": "Account 1 at Bank 1",
        "ticket_download": True,
        "waiting_list_enabled": True,
        "waiting_list_auto": False,
    }
    for name, value in choices.items():
        event.settings.set(name, value)


def _create_products(event: Event) -> tuple[list[Item], list[ItemVariation]]:
    tax = event.tax_rules.create(name="VAT", rate=Decimal(19), default=True)
    admission = event.categories.create(name="Tickets", position=0)
    tickets = [
        event.items.create(
            name=name,
            default_price=Decimal(price),
            category=admission,
            position=position,
            tax_rule=tax,
            admission=True,
            personalized=True,
        )
        for position, (name, price) in enumerate(TICKET_PRICES.items())
    ]
    goods = event.categories.create(name="Merchandise", position=1)
    shirt = event.items.create(name="Shirt", default_price=Decimal(20), category=goods, tax_rule=tax)
    sizes = [shirt.variations.create(value=size, position=at) for at, size in enumerate(("S", "M", "L", "XL"))]
    return tickets, sizes
