import os

os.environ["DATABASE_ENGINE"] = "django.db.backends.postgresql"  # turns on the search with PostgreSQL

from wagtail.test.settings import *
from common_settings import *
