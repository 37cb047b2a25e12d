"""Has txstore's settings for the servers of tests, with cheap password hashes and the timeouts of timeouts.py."""

from django.contrib.auth.hashers import PBKDF2PasswordHasher

from tests.support import timeouts
from txstore.config import api_settings
from txstore.settings import *  # noqa: F403

PBKDF2PasswordHasher.iterations = 1_000
timeouts.use_long_timeouts(timeouts.are_long())
CACHES["default"] = api_settings.cache(CACHES["default"].get("LOCATION", ""))  # noqa: F405
