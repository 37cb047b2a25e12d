"""Connects to the source, and keeps its secrets out of all that is shown, stored or passed on a command line."""

from __future__ import annotations

import json
import os
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryFile
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.sql import SQL, Literal

from monitoring.server.moving.errors import Blocked, MoveError, PasswordMissing, SourceUnavailable

Connection = psycopg.Connection[tuple[Any, ...]]

_SECRETS = ("password", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key")
_FILES = ("sslrootcert", "sslcert", "sslkey", "sslcrl", "sslcrldir", "passfile")
# These notice a dead peer within about half a minute.
_DEFAULTS = {
    "connect_timeout": "10",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "keepalives_count": "4",
    "tcp_user_timeout": "30000",
}
# The first ones fix the texts of values (changes.py). The others undo the limits that an application may have set for
# its database or role, and let the source end the session of a mover whose host has died.
_SETTINGS = {
    "DateStyle": "ISO, MDY",
    "IntervalStyle": "postgres",
    "TimeZone": "UTC",
    "bytea_output": "hex",
    "extra_float_digits": "3",
    "lc_monetary": "C",
    "xmloption": "content",
    "standard_conforming_strings": "on",
    "search_path": "pg_catalog, pg_temp",
    "row_security": "off",
    "array_nulls": "on",
    "quote_all_identifiers": "off",
    "jit": "off",
    "synchronous_commit": "on",
    "default_transaction_isolation": "read committed",
    "default_transaction_read_only": "off",
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "transaction_timeout": "0",
    "wal_sender_timeout": "0",
    "tcp_keepalives_idle": "10",
    "tcp_keepalives_interval": "5",
    "tcp_keepalives_count": "4",
}
# An older server lacks some of the settings.
_APPLY_SETTINGS = """SELECT pg_catalog.set_config(name, value, false)
    FROM pg_catalog.json_each_text({}) AS wanted (name, value)
    WHERE pg_catalog.current_setting(name, true) IS NOT NULL"""
_REFUSALS = (
    "authentication failed",
    "does not exist",
    "pg_hba.conf",
    "permission denied",
    "not permitted to log in",
    "must be superuser or replication role",
)
_NO_PASSPHRASE = "none"  # without any, OpenSSL would wait for one at the terminal, for each connection
# libpq ends a password at its first "@" or "/", and takes the rest for the host or the database, which are shown.
_AMBIGUOUS_URL = re.compile(r"postgres(ql)?://.*[@/].*@", re.DOTALL)


class Source:
    """The address of the source, as a URL or as libpq's keywords. Raises MoveError if that is malformed.

    `address` has no secrets, so it may be shown and stored. Without a password, libpq uses PGPASSWORD or ~/.pgpass. It
    has no such variable for `sslpassword`, so this class reads PGSSLPASSWORD.
    """

    def __init__(self, address: str) -> None:
        if _AMBIGUOUS_URL.match(address):
            raise MoveError("the source's address is ambiguous: in a name or password, write @ as %40 and / as %2F")
        try:
            self._keywords = {key: str(value) for key, value in conninfo_to_dict(address).items()}
        except psycopg.Error:
            # libpq's message quotes the text, which may have the password.
            raise MoveError("the source's address is malformed: give it as postgresql://USER@HOST/DATABASE") from None
        for key in _FILES:
            # Later commands get the stored address, and may run in another directory.
            if (path := self._keywords.get(key)) and path != "system":
                self._keywords[key] = os.path.abspath(path)
        public = {key: value for key, value in self._keywords.items() if key not in _SECRETS}
        self.address = make_conninfo("", **public)
        self._set_key_passphrase()
        _locate_system_authorities()

    def _set_key_passphrase(self) -> None:
        passphrase = self._keywords.get("sslpassword") or os.environ.get("PGSSLPASSWORD", "")
        # pg_dump gets the passphrase from a service file, and a connection has only one service.
        if "service" in self._keywords or "PGSERVICE" in os.environ:
            if passphrase:
                raise MoveError("the source's address names a service: give sslpassword in the file of that service")
        elif "\n" in passphrase or passphrase != passphrase.rstrip():
            raise MoveError("pg_dump cannot take an sslpassword with a line break or a space at its end: change it")
        else:
            self._keywords["sslpassword"] = passphrase or _NO_PASSPHRASE

    def __repr__(self) -> str:
        return f"Source({self.address!r})"

    @contextmanager
    def environment(self) -> Iterator[dict[str, str]]:
        """Yields the environment in which a program such as pg_dump can connect to `address`."""
        variables = dict(os.environ)
        if password := self._keywords.get("password"):
            variables["PGPASSWORD"] = password
        with TemporaryFile("w", encoding="utf-8") as services:  # it has no name, so a kill leaves nothing behind
            if passphrase := self._keywords.get("sslpassword"):
                services.write(f"[source]\nsslpassword={passphrase}\n")
                services.flush()
                variables |= {"PGSERVICEFILE": f"/proc/{os.getpid()}/fd/{services.fileno()}", "PGSERVICE": "source"}
            yield variables

    def connect(self, is_replication: bool = False) -> Connection:
        """Returns a connection in autocommit mode. Raises SourceUnavailable, or MoveError if the log-in is refused."""
        keywords = {**_DEFAULTS, **self._keywords, "client_encoding": "UTF8", "application_name": "txstore move"}
        if is_replication:
            keywords["replication"] = "database"
        try:
            connection = psycopg.connect(make_conninfo("", **keywords), autocommit=True, prepare_threshold=None)
        except psycopg.Error as error:
            # libpq gives no sqlstate for a failed connection.
            reason = " ".join(str(error).split())
            if "no password supplied" in reason:
                raise PasswordMissing("the source asks for a password: give it in PGPASSWORD or ~/.pgpass") from None
            if "could not load private key file" in reason:
                advice = "give its passphrase in PGSSLPASSWORD"
                raise PasswordMissing(f"the key for the source cannot be read ({reason}): {advice}") from None
            if "certificate" in reason.split():  # as a word, because a host's or a database's name may contain it
                advice = "correct the address or the certificates, which each host needs at the same path"
                raise MoveError(f"there is no secure connection to the source ({reason}): {advice}") from None
            if any(refusal in reason for refusal in _REFUSALS):
                advice = "correct the address, or give the password in PGPASSWORD or ~/.pgpass"
                if is_replication:
                    advice = "the role needs the attribute REPLICATION"
                raise MoveError(f"the source refuses the log-in ({reason}): {advice}") from None
            raise SourceUnavailable(f"the source does not answer ({reason})") from None
        try:
            connection.execute(SQL(_APPLY_SETTINGS).format(Literal(json.dumps(_SETTINGS))))
        except psycopg.Error as error:
            connection.close()
            raise move_error(error) from error
        return connection


def _locate_system_authorities() -> None:
    """Makes `sslrootcert=system` mean the authorities that Python trusts. psycopg and pg_dump each bring their own
    OpenSSL, which would look for them in a directory of its build.
    """
    paths = ssl.get_default_verify_paths()
    for variable, path in ((paths.openssl_cafile_env, paths.cafile), (paths.openssl_capath_env, paths.capath)):
        if path:
            os.environ[variable] = path


def move_error(error: psycopg.Error) -> MoveError:
    """Returns SourceUnavailable if another attempt may succeed, Blocked for a lock's timeout, or else MoveError."""
    reason = error.diag.message_primary or " ".join(str(error).split())
    sqlstate = error.sqlstate or "08006"
    # These classes are those of connections, of rolled back transactions, of resources and of shutdowns.
    if isinstance(error, psycopg.OperationalError) and sqlstate[:2] in ("08", "40", "53", "57"):
        state = "does not answer" if sqlstate[:2] in ("08", "57") else "cannot do the work at present"
        return SourceUnavailable(f"the source {state} ({reason})")
    kind = Blocked if isinstance(error, psycopg.errors.LockNotAvailable) else MoveError
    return kind(f"the source reports: {reason}")


@contextmanager
def source_errors() -> Iterator[None]:
    """Turns psycopg's errors into those of `move_error`. It also works as a decorator."""
    try:
        yield
    except psycopg.Error as error:
        raise move_error(error) from error
