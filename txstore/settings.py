"""Django's settings. Machine-specific values come from the data directory (`txstore/config/data_dir.py`) and the
environment.

Django's database holds this host's monitoring data, and a replica of the users and rules (`monitoring/server/state/`).
"""

from __future__ import annotations

import gc
import os

from txstore.config import data_dir, environment, http
from txstore.config.api_settings import CACHES as CACHES
from txstore.config.api_settings import REST_FRAMEWORK as REST_FRAMEWORK
from txstore.config.api_settings import REST_KNOX as REST_KNOX
from txstore.config.api_settings import SPECTACULAR_SETTINGS as SPECTACULAR_SETTINGS
from txstore.config.data_dir import PROJECT, DataDir
from txstore.config.environment import web_limits, with_secret_files
from txstore.config.theme import UNFOLD as UNFOLD
from txstore.protocol.limits import MAX_MESSAGE_BYTES

gc.set_threshold(20_000)  # with the default of 700, collections take a fifth of the time that Django needs to start

DATA_DIR = DataDir.from_env()
HOST = DATA_DIR.host()
environment.validate_addresses(DATA_DIR.nodes_at)
ENVIRONMENT = with_secret_files(os.environ)

# This is the number of this machine's first node in a cluster of several hosts, or 0 in a cluster on one machine.
HOST_NODE = _host.node if (_host := DATA_DIR.host()) else 0

SECRET_KEY = DATA_DIR.django_secret_key()
DEBUG = False
PROXIES = environment.proxies(os.environ)
SQL_PROXIES = environment.sql_proxies(os.environ)
PUBLIC_URL = environment.public_url(ENVIRONMENT, HOST)
TRACE_URL = environment.trace_url(ENVIRONMENT)
globals().update(environment.origins(ENVIRONMENT, HOST))
# Nothing grants access by the scheme, so a caller who forges this header only gets Secure cookies.
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")

INSTALLED_APPS = [
    "unfold",  # the theme must come before the admin
    "django.contrib.admin.apps.SimpleAdminConfig",  # only urls.py loads the admin's pages; Celery needs none
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "rest_framework",
    "knox",
    "drf_spectacular",
    "drf_spectacular_sidecar",
    "django_celery_beat",
    "monitoring",
    "monitoring.server.databases",
    "txstore.feeds",
    "monitoring.server",
    "django.contrib.auth",  # it comes after the server, whose command changepassword thus replaces Django's
]

MIDDLEWARE = [
    "monitoring.server.tracing.middleware.middleware",
    "django.middleware.security.SecurityMiddleware",
    "monitoring.server.web.middleware.SecurityHeaders",
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "monitoring.server.web.middleware.SharedState",
    "monitoring.server.web.middleware.Actors",
    "monitoring.server.web.middleware.Sessions",
    "django.middleware.common.CommonMiddleware",
    "monitoring.server.web.middleware.Csrf",
    "monitoring.server.web.middleware.Authentication",
    "monitoring.server.web.middleware.Messages",
    "monitoring.server.web.sent_forms.OncePerForm",
    "monitoring.server.web.middleware.BadQueryHandler",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]

ROOT_URLCONF = "monitoring.server.urls"
WSGI_APPLICATION = "monitoring.server.wsgi.application"

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "DIRS": [data_dir.TEMPLATES],
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ],
        },
    },
]

DATABASES = {"default": environment.database(DATA_DIR)}
if HOST_NODE:  # a log-in must be valid at the web servers of all hosts
    SESSION_ENGINE = "monitoring.server.state.sessions"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

PASSWORD_HASHERS = ["monitoring.server.accounts.hashing.Hasher"]
AUTH_PASSWORD_VALIDATORS = [
    {"NAME": "django.contrib.auth.password_validation.MinimumLengthValidator"},
    {"NAME": "django.contrib.auth.password_validation.CommonPasswordValidator"},
]

LANGUAGE_CODE = "en-us"
TIME_ZONE = "UTC"
USE_I18N = False
USE_TZ = True

# Static files are served out of the installed packages: nothing has to be collected before the first start.
STATIC_URL = "static/"
WHITENOISE_USE_FINDERS = True
STATICFILES_DIRS = [PROJECT / "monitoring" / "server" / "vendor"]  # overrides files of the same name in packages

SECURE_CSP = http.POLICY
X_FRAME_OPTIONS = "SAMEORIGIN"  # as in that policy

# This limits the size of a request's body (docs/reference/limits.md).
MAX_BODY_BYTES = MAX_MESSAGE_BYTES
DATA_UPLOAD_MAX_MEMORY_SIZE = 4 << 20  # of a form

WEB_LIMITS = web_limits(os.environ)
BACKUPS = environment.backups(ENVIRONMENT)

# The monitoring app reaches the cluster, the registered databases, the backups, the moves, the servers and the
# receivers of alerts through these settings.
STORE_CLIENT = "monitoring.server.store.cluster"
OWN_NODE_CLIENT = "monitoring.server.store.own_node"
DATABASE_CONDITIONS = "monitoring.server.databases.health.conditions"
BACKUP_CONDITION = "monitoring.server.backups.status.backup_status"
MOVE_CONDITIONS = "monitoring.server.moving.health.poll_moves"
CERTIFICATE_FACTS = "monitoring.server.operations.credentials.certificate_facts"
HUNG_PROGRAMS = "monitoring.server.hosts.reports.hung_programs"
SERVER_PROBES = "monitoring.server.worker.probes.probe_servers"
SERVERS = [HOST.web_url, HOST.sql_url] if HOST else environment.servers(ENVIRONMENT)
NOTIFY_URL = environment.notify_url(ENVIRONMENT)
ALERTMANAGER_URL = environment.alertmanager_url(ENVIRONMENT)
ALERTMANAGER_PASSWORD = environment.alertmanager_password(ENVIRONMENT)
MAIL_TO: list[str]
globals().update(environment.mail(ENVIRONMENT))

# Celery's tasks store no results. The intervals of periodic tasks are rows in the database, edited on the admin site.
_broker = environment.broker(ENVIRONMENT, DATA_DIR)
CELERY_BROKER_URL = _broker["url"]
CELERY_BROKER_TRANSPORT = _broker.get("transport")
CELERY_BROKER_TRANSPORT_OPTIONS = _broker["transport_options"]
CELERY_BROKER_USE_SSL = _broker.get("use_ssl", False)
CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP = True
CELERY_BROKER_CONNECTION_MAX_RETRIES = None
CELERY_BEAT_SCHEDULER = "monitoring.server.worker.scheduler:ElectedScheduler"
CELERY_BEAT_MAX_LOOP_INTERVAL = 2
CELERY_DB_REUSE_MAX = 1_000  # tasks; SQLite parses its whole schema for each new connection
CELERY_TASK_IGNORE_RESULT = True
CELERY_RESULT_EXPIRES = None
CELERY_WORKER_CONSUMER = "monitoring.server.worker.consumer:Consumer"
CELERY_WORKER_REDIRECT_STDOUTS = False

# Django logs a failed request only if it has a traceback. A wrong or throttled request is not a problem of the server.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "%(asctime)s %(levelname)s %(name)s %(message)s"}},
    "filters": {
        "has_trace": {"()": "django.utils.log.CallbackFilter", "callback": lambda record: bool(record.exc_info)},
    },
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "line"}},
    "loggers": {
        "django.request": {"filters": ["has_trace"], "level": "ERROR"},
        "django.security": {"level": "CRITICAL"},  # Django would log a traceback for any client's bad request
        "django.security.csrf": {"level": "WARNING"},
    },
    "root": {"handlers": ["console"], "level": "WARNING"},
}
