"""Configures Django's own test suite (django_suite.py). The backend starts a cluster for each alias that is used."""

DATABASES = {"default": {"ENGINE": "txstore.backend"}, "other": {"ENGINE": "txstore.backend", "PORT": 1}}
SECRET_KEY = "django_tests_secret_key"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
TIME_ZONE = "UTC"
