"""The REST peers use the product's Django settings with their own views."""

from txstore.settings import *  # noqa: F403

ROOT_URLCONF = "benchmarks.rest_views"
