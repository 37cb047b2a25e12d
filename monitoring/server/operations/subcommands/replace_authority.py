"""Replace the certificate authority while the cluster runs. `create FILE` makes a new one, unless you have your own.
Then run `trust FILE` on every host, `switch FILE` on every host, and `finish FILE` on every host."""

from argparse import ArgumentParser
from datetime import timedelta
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from django.utils import timezone
from rich.console import Console

from monitoring.server.operations import audit
from txstore.client import Cluster
from txstore.config.authority import Authority, Subject
from txstore.config.data_dir import write_atomically
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.credentials import CredentialRole

TIMEOUT_S = 10.0
# The steps in their order, each with the text that is printed after it.
DONE = {
    "create": "The file has a new authority. Copy it to every host, and run `replace-authority trust` there.",
    "trust": "This host trusts both authorities. When all do, give the clients the new ca.crt and credentials from "
    "`issue-credential --authority`, and then run `replace-authority switch`.",
    "switch": "This host uses the new authority. A minute after all do, run `replace-authority finish`.",
    "finish": "This host trusts only the new authority. You can delete the file.",
}


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("step", choices=list(DONE))
    parser.add_argument("file", type=Path, help="the new authority's key and certificate, and those above it")
    parser.add_argument("--force", action="store_true", help="go on although a node has not done the step before")


def run(console: Console, step: str, file: Path, force: bool, **_: Any) -> None:
    data_dir = settings.DATA_DIR
    if step == "create":
        _create(file)
    else:
        data_dir.require_owner()
        authority = _after(step, data_dir.authority(), data_dir.authority(file))
        if step != "trust" and not force:
            _check_nodes(authority, "trust" if step == "switch" else "switch")
        write_atomically(data_dir.authority_file, authority.text)
        data_dir.renew_certificates()
        audit.record_command(f"replace-authority {step}", TxnOutcome.HAPPENED, "")
    console.print(DONE[step], soft_wrap=True)


def _create(file: Path) -> None:
    if file.exists():
        raise CommandError(f"{file} exists: name another file.")
    try:
        write_atomically(file, Authority.generate().text)
    except OSError as error:
        raise CommandError(f"{file} cannot be written: {error}") from error


def _after(step: str, current: Authority, new: Authority) -> Authority:
    """Returns this host's authority after the step. Each step may be repeated.

    step     issues with   trusts
    trust    current       both
    switch   new           both
    finish   new           new
    """
    if not new.certificate.not_valid_before_utc <= timezone.now() < new.certificate.not_valid_after_utc:
        raise CommandError("The new authority has expired or is not valid yet, so nothing was changed.")
    if new.certificate != current.certificate and new.certificate.subject == current.certificate.subject:
        raise CommandError("The new authority needs another subject than the current one; nothing was changed.")
    if step == "trust":
        return current.trusting([*current.certificates, *new.chain()])
    return new.trusting(current.certificates if step == "switch" else [])


def _check_nodes(authority: Authority, previous_step: str) -> None:
    """Connects to every node as this host's programs will after the step.

    Raises CommandError if that fails, which usually means that the node's host has not done `previous_step`.
    """
    secret = authority.issue(Subject(CredentialRole.CLIENT), timedelta(hours=1))
    for address in settings.DATA_DIR.node_addresses():
        try:
            with Cluster.connect(address, secret=secret, timeout=TIMEOUT_S, connect_timeout=TIMEOUT_S) as cluster:
                cluster.status(wide=False)
        except StoreError as error:
            advice = f"run `replace-authority {previous_step}` on its host, or add --force if it is down"
            raise CommandError(f"Nothing was changed, because {address} is not ready: {advice}. ({error})") from error
