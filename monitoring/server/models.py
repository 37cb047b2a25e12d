"""Defines the tables of the servers: the log of operations, the worker's commands, credentials, sessions and services.

It also defines the permissions on the store. monitoring/server/state/tables.py says which tables all hosts share.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Any

from django.conf import settings
from django.db import models
from django.utils import timezone

from monitoring.models import LoggedRow
from txstore.protocol.audit import VIA_CLIENT, VIA_SQL

READ = "txstore.read"
WRITE = "txstore.write"
OPERATE = "txstore.operate"
CONNECT = "txstore.connect"
CREATE_DATABASE = "txstore.create_database"
ADMIN_USER = "admin"  # the first superuser, whose password and token the data directory has
ASKED = "asked"  # the outcome of an operation until its result is known
OUTCOME_WORDS = {ASKED: "asked", "happened": "happened", "did_not_happen": "did not happen", "unknown": "unknown"}


class Store(models.Model):
    """Carries the permissions on the store, because Django ties each permission to a model. It has no table.

    Migrations create the groups `readers`, `writers` and `operators`.
    """

    class Meta:
        managed = False
        default_permissions = ()
        permissions = [
            ("read", "May read the store"),
            ("write", "May read and write the store"),
            ("operate", "May say who leads and which nodes there are"),
            ("connect", "May connect without having any privilege"),
            ("create_database", "May create databases"),
        ]


class Via(StrEnum):
    """The way by which somebody has asked for an action."""

    COMMAND = "command"
    REST = "REST"
    ADMIN = "admin"
    SQL = VIA_SQL
    CLIENT = VIA_CLIENT  # a program that connects to the nodes


class Operation(LoggedRow):
    """Logs one action of an operator (operations/audit.py), or one change of access (txstore/protocol/audit.py).

    These rows are the audit log, which all hosts have. `host` is where the action was asked for, if that is known.
    `message` has the cluster's answer, or the details of the change.
    """

    SHARED_FIELDS = (("host", "at", "by", "via", "address", "what"), ("outcome", "message"))

    at = models.DateTimeField(default=timezone.now, editable=False)
    by = models.CharField(max_length=150, help_text="a user, a credential, or the system user of a command")
    via = models.CharField(max_length=8, choices=[(via.value, via.value) for via in Via])
    address = models.CharField(max_length=64, blank=True, default="", help_text="of the caller, in the network")
    what = models.CharField(max_length=200)
    outcome = models.CharField(
        max_length=16, choices=OUTCOME_WORDS, default=ASKED, help_text="asked: nothing was heard of it since"
    )
    message = models.TextField(blank=True, db_column="words")

    class Meta:
        default_permissions = ("view",)
        indexes = [models.Index(fields=["at"], name="txstore_ope_at_idx")]
        ordering = ["-at", "-id"]

    def __str__(self) -> str:
        return f"{self.what} by {self.by}: {self.get_outcome_display()}"

    def is_newer_than(self, version: dict[str, Any], group: Sequence[str]) -> bool:
        return bool(version["outcome"] == ASKED != self.outcome)


class CommandState(StrEnum):
    """How far the worker has come with a `QueuedCommand`."""

    PENDING = "waits"  # no worker has taken it yet
    BEGUN = "begun"
    DONE = "done"
    FAILED = "failed"


class QueuedCommand(models.Model):
    """An operator's command that the web server hands to the worker (monitoring/server/operations/tasks.py)."""

    at = models.DateTimeField(auto_now_add=True)
    what = models.TextField(help_text="the command and its arguments, in JSON")
    state = models.CharField(max_length=8, default=CommandState.PENDING.value)
    answer = models.TextField(blank=True, help_text="what the cluster answered, in JSON")

    class Meta:
        db_table = "txstore_order"
        default_permissions = ()

    def __str__(self) -> str:
        return f"command {self.pk}"


class SqlPassword(models.Model):
    """Holds what PostgreSQL's protocol needs of a user's password (monitoring/server/accounts/scram.py)."""

    user = models.OneToOneField(settings.AUTH_USER_MODEL, models.CASCADE, primary_key=True)
    encrypted = models.TextField()

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return f"the SQL password of user {self.pk}"


class RoleOptions(models.Model):
    """Holds what SQL may give a role, and Django's users and groups have no field for.

    `role` is the role's id (txstore/protocol/roles.py). `settings` has the defaults for its sessions. `member_of` has
    the ids of the roles that it is a member of, other than the groups of a user.
    """

    role = models.BigIntegerField(primary_key=True)
    member_of = models.JSONField(default=list)
    settings = models.JSONField(default=dict)

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return f"the options of role {self.pk}"


class AdminToken(models.Model):
    """Holds the admin's API token. Its only row carries the file `api-token` to the other hosts, and into backups."""

    encrypted = models.TextField()

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return "the admin token"


class TokenMaker(models.Model):
    """Says which token has made a `token`, so that both are revoked together. Both fields are digests."""

    token = models.CharField(max_length=128, primary_key=True)
    maker = models.CharField(max_length=128)

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return "the maker of a token"


class EndedSession(models.Model):
    """Records a log-out (state/sessions.py), or the end of all sessions of a user (accounts/session_versions.py)."""

    id = models.CharField(max_length=32, primary_key=True)
    at = models.DateTimeField()

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return f"session {self.pk}"


class SentForms(models.Model):
    """Remembers the forms that one user has sent last (monitoring/server/web/sent_forms.py)."""

    user = models.BigIntegerField(primary_key=True)
    digests = models.JSONField(default=list)

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return f"the forms of user {self.pk}"


class ReplicaState(models.Model):
    """Says which version of the shared rows this host's database has (monitoring/server/state/replica.py).

    In its only row, `head` has the version of each shared table, as JSON. `migrations` is how many of Django's
    migrations had been applied when their changes of shared rows were last sent to the store.
    """

    head = models.TextField()
    migrations = models.PositiveIntegerField()

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return "the state of the replica"


class CheckKind(StrEnum):
    """How the health of a `ServiceInstance` is checked."""

    TTL = "ttl"  # the instance must register again within its `ttl_s`
    HTTP = "http"  # the worker asks for its `path`
    TCP = "tcp"  # the worker connects to its address


class ServiceInstance(models.Model):
    """Registers one instance of a service (monitoring/server/services/).

    With the `kind` TTL, the instance must register again within `ttl_s`, which renews `registered_at`. With HTTP or
    TCP, the worker probes its address, and `passed_at` is when a probe from this host last passed.
    """

    service = models.CharField(max_length=100)
    name = models.CharField(max_length=100)
    owner = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE)
    address = models.CharField(max_length=260)
    kind = models.CharField(max_length=4, help_text="how it is checked")
    path = models.CharField(max_length=200, help_text="what an HTTP check asks for")
    ttl_s = models.PositiveIntegerField()
    registered_at = models.DateTimeField()
    passed_at = models.DateTimeField(null=True)
    failure = models.CharField(max_length=200, blank=True, help_text="why the last probe failed")

    class Meta:
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["service", "name"], name="txstore_instance_once")]

    def __str__(self) -> str:
        return f"{self.name} of {self.service}"
