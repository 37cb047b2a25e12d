"""Generates one large organizer and five small ones, whose events have sold tickets for most of a year."""

from random import Random

from catalog import create_shops
from django.db import transaction
from django_scopes import scopes_disabled
from pretix.base.settings import GlobalSettingsObject
from sales import ROWS_AT_SCALE_1, Sales


@scopes_disabled()
@transaction.atomic
def generate(rows: int, rng: Random) -> None:
    """Makes about `rows` rows of sales. The events and their products add about 2,000 at every size."""
    GlobalSettingsObject().settings.update_check_perform = False  # The check would call pretix's makers.
    Sales(create_shops(), rows / ROWS_AT_SCALE_1, rng).insert()
