"""Says which models all hosts share, and converts their rows between SQLite and the store.

*Invariant*: a row in the store is usable on any host, even after a restore into a new cluster. So it names a permission
instead of giving its id, which may differ between hosts. And its secrets are not encrypted with Django's secret key,
which a new cluster would not have.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from django.apps import apps
from django.db import connection
from django.db.models import Field, Model

from monitoring.server.accounts.encryption import DecryptionError, decrypt, encrypt
from txstore.protocol.roles import PERMISSION

Rows = dict[str, str]
"""Maps each primary key to its row as JSON."""
Changes = dict[str, str | None]
"""Maps each changed primary key to its new row, or to None if it is deleted."""

# The values are fields of SharedTable. A model's many-to-many relations are shared with it.
SHARED_MODELS: dict[str, dict[str, Any]] = {
    "auth.User": {"local": ["last_login"]},
    "auth.Group": {},
    "knox.AuthToken": {},
    "txstore.TokenMaker": {},
    "txstore.AdminToken": {"secret": "encrypted"},
    "txstore.SqlPassword": {"secret": "encrypted"},
    "txstore.RoleOptions": {},
    "txstore.EndedSession": {},
    "txstore.SentForms": {},
    "txstore.ServiceInstance": {"local": ["passed_at", "failure"], "local_depends_on": ["address", "kind", "path"]},
    "databases.Database": {"secret": "password_encrypted"},
    "django_celery_beat.PeriodicTask": {"local": ["last_run_at", "total_run_count", "date_changed"]},
    "django_celery_beat.IntervalSchedule": {},
    "django_celery_beat.CrontabSchedule": {},
    "django_celery_beat.ClockedSchedule": {},
    "django_celery_beat.SolarSchedule": {},
    "monitoring.Silence": {},
    "monitoring.Invariant": {},
    "monitoring.Violation": {},
}
ADMIN_TOKEN = "txstore_admintoken"
# This subquery has each permission's id on this host, and its name, such as "auth.user.add_user".
_PERMISSIONS = """(SELECT p.id, app_label || '.' || model || '.' || codename AS name
    FROM auth_permission AS p JOIN django_content_type AS c ON c.id = content_type_id)"""


@dataclass(frozen=True)
class SharedTable:
    """Reads and writes one shared table in this host's SQLite file.

    Each host has its own values in the `local` columns, and resets them when one of `local_depends_on` changes. The
    column `secret` is encrypted in SQLite.
    """

    model: type[Model]
    local: Sequence[str] = ()
    local_depends_on: Sequence[str] = ()
    secret: str = ""

    @property
    def name(self) -> str:
        return self.model._meta.db_table

    @property
    def _key(self) -> str:
        return str(self.model._meta.pk.column)

    @property
    def _columns(self) -> list[str]:
        return [field.column for field in self.model._meta.concrete_fields if field.column]

    def rows(self) -> Rows:
        """Returns all rows as the store has them: without local columns, with the secret decrypted, and permissions by
        name.
        """
        conversions = {
            self.secret: f"txstore_decrypted({self.secret})",
            PERMISSION: f"(SELECT name FROM {_PERMISSIONS} WHERE id = {PERMISSION})",
        }
        shared = {
            column: conversions.get(column, f'"{column}"') for column in self._columns if column not in self.local
        }
        pairs = ", ".join(f"'{column}', {value}" for column, value in shared.items())
        return dict(execute(f"SELECT CAST({self._key} AS TEXT), json_object({pairs}) FROM {self.name}"))

    def apply(self, changes: Changes) -> None:
        """Writes changes from the store into SQLite.

        It deletes all changed rows before it inserts any, because two of them may have swapped a unique value.
        """
        former = {key: self._pop(key) for key in changes}
        for key, text in changes.items():
            if text is None:
                self._delete_local_dependents(key)
            else:
                self._insert(json.loads(text), former[key])

    def _pop(self, key: str) -> dict[str, Any]:
        """Deletes a row, and returns its raw values by column, or {} if there was none."""
        source = f"FROM {self.name} WHERE {self._key} = %s"
        # The unary plus makes each column an expression, which the driver does not convert to a Python type.
        values = ", ".join(f'+"{column}"' for column in self._columns)
        rows = execute(f"SELECT {values} {source}", key)
        execute(f"DELETE {source}", key)
        return dict(zip(self._columns, rows[0], strict=True)) if rows else {}

    def _insert(self, row: dict[str, Any], former: dict[str, Any]) -> None:
        """Inserts a row from the store. It keeps the local columns of the `former` row, and missing columns get their
        defaults.
        """
        if former and all(former[column] == row[column] for column in self.local_depends_on):
            row |= {column: former[column] for column in self.local}
        if row.get(self.secret):
            row[self.secret] = encrypt(row[self.secret])
        if PERMISSION in row:
            if not (permissions := execute(f"SELECT id FROM {_PERMISSIONS} WHERE name = %s", row[PERMISSION])):
                return  # it belongs to a model that this version does not have
            row[PERMISSION] = permissions[0][0]
        fields = self.model._meta.concrete_fields
        values = [row[field.column] if field.column in row else self._default(field) for field in fields]
        columns = ", ".join(f'"{column}"' for column in self._columns)
        execute(f"INSERT INTO {self.name} ({columns}) VALUES ({', '.join(['%s'] * len(values))})", *values)

    def _default(self, field: Field) -> Any:
        return field.get_db_prep_save(field.pre_save(self.model(), add=True), connection)

    def _delete_local_dependents(self, key: str) -> None:
        """Deletes the rows of unshared tables that refer to a deleted row, such as the admin's log of a user."""
        for relation in self.model._meta.related_objects:
            if relation.related_model._meta.db_table not in shared_tables():
                relation.related_model._base_manager.filter(**{relation.field.name: key}).delete()


def last_id(table: str) -> int:
    """Returns the highest id that SQLite has ever given out in the table, or 0."""
    return int(execute("SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = %s", table)[0][0])


def skip_ids(table: str, up_to: int) -> None:
    """Makes new rows of the table get ids above `up_to`, because other hosts use the lower ones, or have used them."""
    if up_to > last_id(table):
        execute("DELETE FROM sqlite_sequence WHERE name = %s", table)
        execute("INSERT INTO sqlite_sequence VALUES (%s, %s)", table, up_to)


@cache
def shared_tables() -> dict[str, SharedTable]:
    """Returns the shared tables by their names in SQLite."""
    tables = [SharedTable(apps.get_model(label), **options) for label, options in SHARED_MODELS.items()]
    links = [field.remote_field.through for table in tables for field in table.model._meta.many_to_many]
    tables += [SharedTable(link) for link in links if link]
    return {table.name: table for table in tables}


def difference(before: Rows, after: Rows) -> Changes:
    """Returns the changes that turn `before` into `after`."""
    return {key: after.get(key) for key in before | after if before.get(key) != after.get(key)}


def decrypted(text: str) -> str:
    """Returns the plain text of a secret. It is "" for no secret, and for one that was encrypted with another key."""
    try:
        return decrypt(text)
    except DecryptionError:
        return ""


def execute(sql: str, *params: Any) -> list[Any]:
    """Runs raw SQL in SQLite, and returns its rows. Its writes are not sent to the store."""
    with connection.cursor() as cursor:
        return list(cursor.execute(sql, params).fetchall())
