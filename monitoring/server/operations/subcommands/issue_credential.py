"""Issue an application's credential, as the file NAME.pem. Its earlier ones stay valid until they are revoked. Example:
`issue-credential shop --rights atomic`."""

import re
from argparse import ArgumentParser
from datetime import timedelta
from pathlib import Path
from typing import Any

from django.conf import settings
from django.contrib.auth.models import User
from django.core.management.base import CommandError
from rich.console import Console

from monitoring.server import store
from monitoring.server.operations import credentials
from monitoring.server.state import follower, roles
from txstore.config.authority import AUTHORITY_LIFETIME, LIFETIME, Authority, Subject
from txstore.config.data_dir import write_atomically
from txstore.protocol.applications import (
    ATOMIC,
    DEFAULT_RIGHTS,
    LOCKS,
    MAPREDUCE,
    MONITOR,
    READ,
    RIGHTS,
    role_right,
    sql_user_right,
    user_of,
)
from txstore.protocol.credentials import CredentialRole


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("name", help="the application's name")
    parser.add_argument("--rights", default=",".join(DEFAULT_RIGHTS), help=f"of {', '.join(RIGHTS)} (%(default)s)")
    parser.add_argument("--role", help="a user or a group whose privileges it gets, instead of those for all tables")
    parser.add_argument("--sql-user", help="the user of its database of txstore.backend, for distributed_atomic")
    parser.add_argument("--days", type=float, default=LIFETIME.days, help="how long it is valid (%(default)s)")
    parser.add_argument("--output", type=Path, help="the file to create (NAME.pem)")
    parser.add_argument("--authority", type=Path, help="during replace-authority, the file of the new one")


def run(console: Console, name: str, days: float, output: Path | None, **options: Any) -> None:
    if not re.fullmatch(r"[a-z][a-z0-9_-]{0,62}", name):
        raise CommandError("A name begins with a letter, and has up to 63 lowercase letters, digits, _ and -.")
    if not 0 < days <= AUTHORITY_LIFETIME.days:
        raise CommandError(f"--days is above 0 and at most {AUTHORITY_LIFETIME.days}.")
    file = (output or Path(f"{name}.pem")).absolute()
    if file.exists():
        raise CommandError(f"{file} exists, so nothing was issued: name another file with --output.")
    rights = _rights(options["rights"], options["sql_user"])
    subject = Subject(
        CredentialRole.APPLICATION, name, rights=_with_role(rights, options["role"]) if options["role"] else rights
    )
    bundle = _authority(options["authority"]).issue(subject, timedelta(days=days))
    record = credentials.Record.of(bundle)
    _save(record, file, bundle)
    console.print(f"The credential of {name} is in {file}", soft_wrap=True, markup=False)
    console.print(f"It has the rights {record.rights}, and expires on {record.expires:%Y-%m-%d}.", soft_wrap=True)


def _save(record: credentials.Record, file: Path, bundle: str) -> None:
    """Records the certificate, and writes the credential to the file.

    The record comes first, so that no credential exists that cannot be revoked by its name.
    """
    with store.operator_client() as cluster:
        for existing in credentials.listed(cluster):
            # An application's user number is a hash of its name, so two names may collide.
            if existing.name != record.name and user_of(existing.name) == user_of(record.name):
                raise CommandError(
                    f"{record.name} would share its user number with {existing.name}: choose another name."
                )
        credentials.save(cluster, [record], "issue")
        try:
            write_atomically(file, bundle)
        except OSError as error:
            credentials.revoke(cluster, [record])
            raise CommandError(f"{file} cannot be written, so the credential was revoked again: {error}") from error


def _rights(text: str, sql_user: str | None) -> list[str]:
    """Parses and validates the argument of --rights, and adds the right that --sql-user stands for."""
    rights = list(dict.fromkeys(part.strip() for part in text.split(",")))
    for right in rights:
        if right not in RIGHTS:
            raise CommandError(f"{right!r} is not a right. These are: {', '.join(RIGHTS)}.")
        if right not in (ATOMIC, LOCKS, MONITOR) and READ not in rights:
            raise CommandError(f"The right {right} also needs {READ}.")
    if sql_user is None:
        return rights
    if (user := User.objects.filter(username=sql_user).first()) is None:
        raise CommandError(f"There is no user {sql_user}.")
    return [*rights, sql_user_right(user.pk)]


def _with_role(rights: list[str], name: str) -> list[str]:
    """Adds the right to act with the privileges of the user or group `name`."""
    if MAPREDUCE in rights or MONITOR in rights:
        raise CommandError(f"The rights {MAPREDUCE} and {MONITOR} reach the data of others, so they exclude --role.")
    follower.catch_up()
    for role in roles.current().values():
        if role.name == name:
            return [*rights, role_right(role.id)]
    raise CommandError(f"There is no user or group {name}.")


def _authority(file: Path | None) -> Authority:
    """Returns the authority that signs the credential: the cluster's, or the one in `file` if the cluster trusts it.

    The result trusts all that the cluster trusts, so the credential works during a replacement of the authority.
    """
    current: Authority = settings.DATA_DIR.authority()
    chosen: Authority = settings.DATA_DIR.authority(file)
    if chosen.certificate not in current.trusted():
        raise CommandError(f"The cluster does not trust {file}: run `replace-authority trust` first.")
    return chosen.trusting(current.certificates)
