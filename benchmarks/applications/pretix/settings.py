"""Gives pretix the database, and keeps it from calling other hosts. pretix reads $DATA_DIR itself."""

import os

os.environ |= {
    "PRETIX_CONFIG_FILE": os.devnull,
    "PRETIX_DATABASE_BACKEND": "postgresql",
    "PRETIX_DATABASE_NAME": os.environ["PGDATABASE"],  # libpq reads the other PG variables
    "PRETIX_PRETIX_ECB_RATES": "off",  # data.py turns off the update check, whose switch is in the database
}

from pretix.settings import *

EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
