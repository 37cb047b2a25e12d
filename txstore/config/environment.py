"""Reads the settings of the broker, the servers, the backups and the alerts from the environment.

*Invariants*: an unset variable selects a default, such as a folder as the broker instead of Redis. A wrong one
raises ImproperlyConfigured before anything is opened. Messages name the variable, but never quote a password.

Each of the SECRET_VARIABLES can come from a file instead: `NAME_FILE` names the file that holds the value of `NAME`.
This keeps passwords out of a container's environment, where others could read them.
"""

import dataclasses
import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from django.core.exceptions import ImproperlyConfigured, ValidationError
from django.core.validators import validate_email
from django.http.request import split_domain_port
from environ import Env

from txstore.config.data_dir import DataDir, Host

REDIS_SCHEMES = ("redis", "rediss")
SMTP_PORTS = {"smtp": 25, "smtp+tls": 587, "smtp+ssl": 465}
MIN_PASSWORD_LENGTH = 20
MIN_BACKUP_KEY_LENGTH = 32
BACKUPS_OFF = "off"  # as the value of TXSTORE_BACKUPS
NO_KEY = "none"  # as the value of TXSTORE_BACKUP_KEY
CONNECT_S = 5  # the timeout for Redis
SQLITE_BUSY_TIMEOUT_S = 20
SQL_PORT = 5433
MAX_SUBJECT_LENGTH = 80  # a server's address becomes the subject of a health check, which has this limit


def database(data_dir: DataDir) -> dict[str, Any]:
    """Returns the settings of Django's database, which is SQLite in the data directory."""
    # Several processes write the file, so each transaction waits for the write lock at its start (IMMEDIATE).
    options = {"transaction_mode": "IMMEDIATE", "timeout": SQLITE_BUSY_TIMEOUT_S}
    return {"ENGINE": "monitoring.server.state", "NAME": data_dir.database_file, "OPTIONS": options}


def broker(environment: Mapping[str, str], data_dir: DataDir) -> dict[str, Any]:
    """Returns the settings of Celery's broker: a folder in the data directory, or the Redis in TXSTORE_BROKER_URL."""
    url = environment.get("TXSTORE_BROKER_URL") or ""
    if not url:
        folders = {
            "data_folder_in": str(data_dir.broker / "queue"),
            "data_folder_out": str(data_dir.broker / "queue"),
            "control_folder": str(data_dir.broker / "control"),
            "polling_interval": 0.2,
        }
        return {
            "url": "filesystem://localhost",
            "transport": "monitoring.server.worker.folder_broker:Transport",
            "transport_options": folders,
        }
    _require_scheme("TXSTORE_BROKER_URL", url, REDIS_SCHEMES, "redis://HOST:PORT/NUMBER")
    timeouts = {"socket_connect_timeout": CONNECT_S, "socket_keepalive": True, "health_check_interval": 10}
    # By itself, Celery would accept any certificate.
    tls = {"use_ssl": {"ssl_cert_reqs": "required", "ssl_check_hostname": True}} if url.startswith("rediss:") else {}
    return {"url": url, "transport_options": timeouts, **tls}


def proxies(environment: Mapping[str, str]) -> int:
    """Returns the number of proxies in front of the web server. Each appends an address to X-Forwarded-For."""
    text = environment.get("TXSTORE_PROXIES") or "0"
    if not text.isascii() or not text.isdecimal() or len(text) > 1:
        message = f"TXSTORE_PROXIES must be the number of proxies in front of the web server, not {text!r}."
        raise ImproperlyConfigured(message)
    return int(text)


def sql_proxies(environment: Mapping[str, str]) -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    """Returns the load balancers that may tell the SQL server the addresses of their clients."""
    try:
        return list(map(ipaddress.ip_network, environment.get("TXSTORE_SQL_PROXIES", "").replace(",", " ").split()))
    except ValueError as error:
        raise ImproperlyConfigured(f"TXSTORE_SQL_PROXIES must list IP addresses or networks: {error}.") from error


def sql_port(environment: Mapping[str, str]) -> int:
    """Returns the port for PostgreSQL's protocol."""
    text = environment.get("TXSTORE_SQL_PORT") or str(SQL_PORT)
    if not text.isascii() or not text.isdecimal() or not 0 < int(text) < 65_536:
        raise ImproperlyConfigured(f"TXSTORE_SQL_PORT is a whole number from 1 to 65535, not {text!r}.")
    return int(text)


@dataclass(frozen=True)
class BackupConfig:
    """Holds the settings of continuous backups.

    An empty `location` means the local archive, whose size is limited to `local_mb` unless that is 0. An empty `key`
    means that the operator has given none. The last `kept_days` can be restored. backups/configured.py applies them.
    """

    location: str = ""
    key: str = dataclasses.field(default="", repr=False)
    kept_days: int = 7
    local_mb: int = 0
    is_off: bool = False
    declines_key: bool = False


def backups(environment: Mapping[str, str]) -> BackupConfig:
    """Returns the settings that TXSTORE_BACKUPS and its related variables give."""
    location = environment.get("TXSTORE_BACKUPS", "")
    key = environment.get("TXSTORE_BACKUP_KEY", "")
    if key != NO_KEY and (key or environment.get("TXSTORE_BACKUP_KEY_FILE")) and len(key) < MIN_BACKUP_KEY_LENGTH:
        message = f"TXSTORE_BACKUP_KEY needs {MIN_BACKUP_KEY_LENGTH} random characters: use `openssl rand -hex 32`."
        raise ImproperlyConfigured(message)
    if location not in ("", BACKUPS_OFF) and "://" not in location and not Path(location).is_absolute():
        # The archiver runs in another folder than the commands that restore.
        message = f"TXSTORE_BACKUPS is an absolute path, s3://BUCKET/PREFIX or {BACKUPS_OFF}, not {location!r}."
        raise ImproperlyConfigured(message)
    return BackupConfig(
        location="" if location in ("", BACKUPS_OFF) else archive_location(location),
        key="" if key == NO_KEY else key,
        kept_days=_positive(environment, "TXSTORE_BACKUP_DAYS") or BackupConfig.kept_days,
        local_mb=_positive(environment, "TXSTORE_LOCAL_BACKUPS_MB"),
        is_off=location == BACKUPS_OFF,
        declines_key=key == NO_KEY,
    )


def _positive(environment: Mapping[str, str], name: str) -> int:
    """Returns the variable as a positive number, or 0 if it is not set."""
    text = environment.get(name, "")
    if text and not (text.isdecimal() and int(text)):
        raise ImproperlyConfigured(f"{name} is a whole number of at least 1, not {text!r}.")
    return int(text or 0)


def archive_location(text: str) -> str:
    """Returns the absolute path of an archive's folder, or its validated S3 address."""
    if "://" not in text:
        return str(Path(text).absolute())
    if not re.fullmatch(r"s3://[\w.-]+(/.*)?", text):
        raise ImproperlyConfigured("An archive, as in TXSTORE_BACKUPS, is a folder or s3://BUCKET/PREFIX.")
    return text


def validate_addresses(addresses: Sequence[str]) -> None:
    """Raises ImproperlyConfigured unless each address is `host:port`."""
    for address in addresses:
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
            raise ImproperlyConfigured(f"TXSTORE_NODES_AT names {address!r}, which is not HOST:PORT.")


def notify_url(environment: Mapping[str, str]) -> str:
    """Returns the address of the webhook for alerts, or ""."""
    return _http_url("TXSTORE_NOTIFY_URL", environment.get("TXSTORE_NOTIFY_URL") or "")


def alertmanager_url(environment: Mapping[str, str]) -> str:
    """Returns the address of the Alertmanager that gets our alerts, or ""."""
    return _http_url("TXSTORE_ALERTMANAGER_URL", environment.get("TXSTORE_ALERTMANAGER_URL") or "").rstrip("/")


def alertmanager_password(environment: Mapping[str, str]) -> str:
    """Returns the password that Alertmanager's webhook must send. With "", no webhook is accepted."""
    password = environment.get("TXSTORE_ALERTMANAGER_PASSWORD") or ""
    if 0 < len(password) < MIN_PASSWORD_LENGTH:
        message = f"TXSTORE_ALERTMANAGER_PASSWORD needs at least {MIN_PASSWORD_LENGTH} random characters."
        raise ImproperlyConfigured(message)
    return password


def public_url(environment: Mapping[str, str], host: Host | None = None) -> str:
    """Returns the address that links in notifications begin with."""
    local = host.web_url if host else f"http://127.0.0.1:{environment.get('TXSTORE_WEB_PORT') or 8000}"
    return _http_url("TXSTORE_PUBLIC_URL", environment.get("TXSTORE_PUBLIC_URL") or "").rstrip("/") or local


def trace_url(environment: Mapping[str, str]) -> str:
    """Returns the address of a trace in the applications' tracing system, with `{trace_id}` in it, or ""."""
    url = _http_url("TXSTORE_TRACE_URL", environment.get("TXSTORE_TRACE_URL") or "")
    if url and ("{trace_id}" not in url or "{" in urlsplit(url).netloc):
        raise ImproperlyConfigured("TXSTORE_TRACE_URL needs {trace_id} after its host: https://HOST/trace/{trace_id}.")
    return url


def origins(environment: Mapping[str, str], host: Host | None = None) -> dict[str, list[str]]:
    """Returns Django's settings ALLOWED_HOSTS and CSRF_TRUSTED_ORIGINS.

    127.0.0.1 is always allowed, because `up` and the health checks ask the web server there.
    """
    public = urlsplit(public_url(environment).lower())
    hosts = environment.get("TXSTORE_ALLOWED_HOSTS", "localhost,127.0.0.1,[::1]").split(",")
    if host:
        hosts += [f"[{name}]" if ":" in name else name for name in (host.address, *host.names)]
    # Browsers leave the default port out of the header Origin.
    default_port = ":443" if public.scheme == "https" else ":80"
    origin = f"{public.scheme}://{public.netloc.removesuffix(default_port)}"
    return {
        "ALLOWED_HOSTS": list(dict.fromkeys([*hosts, "127.0.0.1", split_domain_port(public.netloc)[0]])),
        "CSRF_TRUSTED_ORIGINS": [origin] if environment.get("TXSTORE_PUBLIC_URL") else [],
    }


def servers(environment: Mapping[str, str]) -> list[str]:
    """Returns the addresses of the web servers and SQL servers that the worker checks."""
    urls = [part.rstrip("/") for part in (environment.get("TXSTORE_SERVERS") or "").replace(",", " ").split()]
    for url in urls:
        if not re.fullmatch(r"(https?|postgres(ql)?)://([\w.-]+|\[[0-9a-f:]+\])(:\d{1,5})?", url, re.ASCII):
            raise ImproperlyConfigured("TXSTORE_SERVERS must have the form http://HOST:PORT,postgresql://HOST:PORT.")
        if len(url) > MAX_SUBJECT_LENGTH:
            raise ImproperlyConfigured(f"An address in TXSTORE_SERVERS has over {MAX_SUBJECT_LENGTH} characters.")
    return list(dict.fromkeys(urls))


def mail(environment: Mapping[str, str]) -> dict[str, Any]:
    """Returns Django's mail settings, and the recipients of alerts as MAIL_TO."""
    url = environment.get("TXSTORE_MAIL_URL") or "smtp://localhost:25"
    _require_scheme("TXSTORE_MAIL_URL", url, tuple(SMTP_PORTS), "smtp+tls://USER:PASSWORD@HOST:PORT")
    recipients = (environment.get("TXSTORE_MAIL_TO") or "").replace(",", " ").split()
    sender = environment.get("TXSTORE_MAIL_FROM") or "txstore@localhost"
    for name, address in [("TXSTORE_MAIL_FROM", sender), *(("TXSTORE_MAIL_TO", recipient) for recipient in recipients)]:
        try:
            validate_email(address)
        except ValidationError as error:
            raise ImproperlyConfigured(f"{name} contains {address!r}, which is not a mail address.") from error
    config = Env.email_url_config(url)
    config["EMAIL_PORT"] = config["EMAIL_PORT"] or SMTP_PORTS[urlsplit(url).scheme]
    return {**config, "DEFAULT_FROM_EMAIL": sender, "MAIL_TO": recipients}


def _http_url(name: str, url: str) -> str:
    """Returns the value of the variable `name`, after checking that it is empty or a usable HTTP address."""
    if url:
        _require_scheme(name, url, ("http", "https"), "https://HOST/PATH")
        if not (url.isascii() and url.isprintable()) or " " in url:
            raise ImproperlyConfigured(f"{name} has a space or another character that must be percent-encoded.")
        if "@" in urlsplit(url).netloc:
            raise ImproperlyConfigured(f"{name} cannot have a user: put the secret into its path.")
    return url


def _require_scheme(name: str, url: str, schemes: tuple[str, ...], form: str) -> None:
    """Raises ImproperlyConfigured unless the URL has a host and one of the `schemes`. The message shows its `form`."""
    try:
        parts = urlsplit(url)
        has_host = bool(parts.hostname or parts.path.strip("/"))
        _ = parts.port  # reading the port validates it
    except ValueError:  # its message may quote a password
        raise ImproperlyConfigured(f"{name} cannot be read: check its port, and percent-encode its password.") from None
    if parts.scheme not in schemes or not has_host:
        raise ImproperlyConfigured(f"{name} must have the form {form}.")


MAX_WEB_LIMIT = 1_000_000


@dataclass(frozen=True)
class WebLimits:
    """Holds the limits of the web server. Each has a variable, such as `TXSTORE_WEB_THREADS` for `threads`.

    The comments become their descriptions in docs/reference/limits.md.
    """

    threads: int = 64  # threads for the API requests of all users; half are reserved for users who have none running
    threads_per_user: int = 16  # the most threads that one user gets
    blocked: int = 320  # further threads for writes that wait for locks; one user gets three quarters
    queue_per_user: int = 1000  # requests of one user that may wait for a thread
    queue_s: int = 15  # how long a request may wait for a thread
    request_s: int = 75  # the time from a request's last byte to its response, after which it is cancelled
    read_s: int = 5  # the time to send a request or to read a response, which is extended at 64 KiB a second
    idle_s: int = 60  # how long a user's idle connection stays open
    connections: int = 4096  # the most open connections; above that, an idle one is closed
    buffer_mb: int = 256  # memory for incoming bodies and unread responses


def web_limits(environment: Mapping[str, str]) -> WebLimits:
    """Reads the limits from the environment. Raises ImproperlyConfigured unless each is a positive integer."""
    overrides = {}
    for field in fields(WebLimits):
        name = f"TXSTORE_WEB_{field.name.upper()}"
        text = environment.get(name, "")
        if text and not (text.isascii() and text.isdecimal() and 0 < int(text) <= MAX_WEB_LIMIT):
            raise ImproperlyConfigured(f"{name} is a whole number from 1 to {MAX_WEB_LIMIT}, not {text!r}.")
        if text:
            overrides[field.name] = int(text)
    return WebLimits(**overrides)


SECRET_VARIABLES = (
    "TXSTORE_BACKUP_KEY",
    "TXSTORE_BROKER_URL",
    "TXSTORE_CACHE_URL",
    "TXSTORE_NOTIFY_URL",
    "TXSTORE_MAIL_URL",
    "TXSTORE_ALERTMANAGER_PASSWORD",
)


def with_secret_files(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment, with the contents of each secret's `NAME_FILE` as the value of `NAME`.

    Raises ImproperlyConfigured if a file cannot be read, or if both variables are set.
    """
    completed = dict(environment)
    for name in SECRET_VARIABLES:
        if file := environment.get(f"{name}_FILE"):
            if environment.get(name):
                raise ImproperlyConfigured(f"{name} and {name}_FILE are both set: unset one of them.")
            try:
                completed[name] = Path(file).read_text().strip()
            except (OSError, UnicodeDecodeError) as error:
                raise ImproperlyConfigured(f"{name}_FILE cannot be read: {error}") from error
    return completed
