"""Configures Django's own test suite (django_suite.py). The backend starts a cluster for each alias that is used."""

import tempfile
from pathlib import Path

DATABASES = {"default": {"ENGINE": "txstore.backend"}, "other": {"ENGINE": "txstore.backend", "PORT": 1}}
SECRET_KEY = "django_tests_secret_key"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
TEST_RUNNER = "tests.pgwire.django_runner.Runner"

# The suite makes a private folder for temporary files. Under root, a node's PostgreSQL runs as another user.
if (_temporary := Path(tempfile.gettempdir())).name.startswith("django_"):
    _temporary.chmod(0o711)
