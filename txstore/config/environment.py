"""Reads the settings of the database, the broker and the webhook from the environment.

*Invariants*: an unset or empty variable selects the embedded default, which needs no server. A wrong one raises
ImproperlyConfigured before anything is opened. Messages name the variable, but never quote a password.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from django.core.exceptions import ImproperlyConfigured
from environ import Env

from txstore.config.home import Home

POSTGRES_SCHEMES = ("postgres", "postgresql")
REDIS_SCHEMES = ("redis", "rediss")
CONNECT_S = 5
SQLITE_PATIENCE_S = 20
POOL_SIZE_MAX = 16


def database(environment: Mapping[str, str], home: Home) -> dict[str, Any]:
    """Returns the settings of Django's database: SQLite in the home, or the PostgreSQL in DATABASE_URL."""
    url = environment.get("DATABASE_URL") or ""
    if not url:
        # Several processes write the file, so each transaction waits for the write lock at its start (IMMEDIATE).
        options = {"transaction_mode": "IMMEDIATE", "timeout": SQLITE_PATIENCE_S}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": home.database_file, "OPTIONS": options}
    _refuse_scheme("DATABASE_URL", url, POSTGRES_SCHEMES, "postgres://USER:PASSWORD@HOST:PORT/NAME")
    try:
        config: dict[str, Any] = Env.db_url_config(url)
    except ValueError as error:
        raise ImproperlyConfigured(f"DATABASE_URL cannot be read: {error}.") from error
    if not config["NAME"]:
        raise ImproperlyConfigured("DATABASE_URL names no database: postgres://USER:PASSWORD@HOST:PORT/NAME.")
    options = {"connect_timeout": CONNECT_S, **config.get("OPTIONS", {})}
    return {**config, "OPTIONS": _with_pool(options, config), "CONN_HEALTH_CHECKS": True}


def _with_pool(options: dict[str, Any], config: Mapping[str, Any]) -> dict[str, Any]:
    """`?pool=true` becomes a pool of connections for the threads of each process."""
    wish = str(options.pop("pool", "false")).lower()
    if wish not in ("true", "false"):
        raise ImproperlyConfigured("pool in DATABASE_URL must be true or false.")
    if wish == "false":
        return options
    if config.get("CONN_MAX_AGE"):
        raise ImproperlyConfigured("DATABASE_URL has pool and conn_max_age: a pool keeps connections by itself.")
    return {**options, "pool": {"min_size": 1, "max_size": POOL_SIZE_MAX, "timeout": CONNECT_S}}


def broker(environment: Mapping[str, str], home: Home) -> dict[str, Any]:
    """Returns the settings of Celery's broker: a folder in the home, or the Redis in TXSTORE_BROKER_URL."""
    url = environment.get("TXSTORE_BROKER_URL") or ""
    if not url:
        folders = {
            "data_folder_in": str(home.broker / "queue"),
            "data_folder_out": str(home.broker / "queue"),
            "control_folder": str(home.broker / "control"),
            "polling_interval": 0.2,
        }
        return {
            "url": "filesystem://localhost",
            "transport": "txstore.worker.folder_broker:Transport",
            "transport_options": folders,
        }
    _refuse_scheme("TXSTORE_BROKER_URL", url, REDIS_SCHEMES, "redis://HOST:PORT/NUMBER")
    patience = {"socket_connect_timeout": CONNECT_S, "socket_keepalive": True, "health_check_interval": 10}
    return {"url": url, "transport_options": patience}


def proxies(environment: Mapping[str, str]) -> int:
    """Returns the number of proxies in front of the web server. Each appends an address to X-Forwarded-For."""
    text = environment.get("TXSTORE_PROXIES") or "0"
    if not text.isascii() or not text.isdecimal() or len(text) > 1:
        raise ImproperlyConfigured(
            f"TXSTORE_PROXIES must be the number of proxies in front of the web server, not {text!r}."
        )
    return int(text)


def refuse_addresses(addresses: Sequence[str]) -> None:
    """Raises ImproperlyConfigured unless each address is `host:port`."""
    for address in addresses:
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
            raise ImproperlyConfigured(f"TXSTORE_NODES_AT names {address!r}, which is not HOST:PORT.")


def notify_url(environment: Mapping[str, str]) -> str:
    """Returns the URL of the webhook, or "" if there is none."""
    url = environment.get("TXSTORE_NOTIFY_URL") or ""
    if url:
        _refuse_scheme("TXSTORE_NOTIFY_URL", url, ("http", "https"), "https://HOST/PATH")
        if "@" in urlsplit(url).netloc:
            raise ImproperlyConfigured("TXSTORE_NOTIFY_URL cannot have a user: put the secret into its path.")
    return url


def _refuse_scheme(name: str, url: str, schemes: tuple[str, ...], form: str) -> None:
    try:
        parts = urlsplit(url)
        has_host, _ = bool(parts.hostname or parts.path.strip("/")), parts.port
    except ValueError as error:
        raise ImproperlyConfigured(f"{name} cannot be read: {error}.") from error
    if parts.scheme not in schemes or not has_host:
        raise ImproperlyConfigured(f"{name} must have the form {form}.")
