"""Adds the magazine and the database to the production settings of a new Wagtail project."""

import os
import sys

sys.path.append(os.path.join(os.environ["DATA_DIR"], "project"))

from cms.settings.production import *
from common_settings import DATABASES, SECRET_KEY

INSTALLED_APPS += ["django.contrib.postgres", "magazine"]  # the search on PostgreSQL needs the first
MIGRATION_MODULES = {"magazine": "cms.magazine_migrations"}
ALLOWED_HOSTS = ["testserver"]
