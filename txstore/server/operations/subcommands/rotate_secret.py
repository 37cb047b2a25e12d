"""Replace the credential of nodes, clients or operators while the cluster runs. The old one stays valid for another
minute. Example: `rotate-secret client`."""

import os
import secrets
import time
from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from rich.console import Console

from txstore.server.config.data_dir import write_atomically

# Programs renew their connections within some seconds. A REST request that began before that may take a minute.
OVERLAP_S = 65.0


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("role", choices=("node", "client", "operator"), help="whose credential")
    former = parser.add_mutually_exclusive_group()
    former.add_argument("--overlap", type=float, default=OVERLAP_S, help="seconds to accept both (%(default)g)")
    former.add_argument("--keep-former", action="store_true", help="accept the former one until it is ended")
    former.add_argument("--end-former", action="store_true", help="make no new one, and end the former one now")


def run(console: Console, role: str, overlap: float, keep_former: bool, end_former: bool, **_: Any) -> None:
    """Rewrites the file. The programs notice the change by themselves."""
    file = settings.DATA_DIR.credential_file(role)
    if not file.exists():
        raise CommandError(f"There is no credential yet at {file}: start the cluster with `make up`.")
    if file.stat().st_uid != os.geteuid():
        raise CommandError(f"{file} belongs to the user who runs the cluster: run this command as that user.")
    current = file.read_text().strip().splitlines()[0]
    if not end_former:
        former, current = current, secrets.token_urlsafe(32)
        write_atomically(file, f"{current}\n{former}")
        console.print(f"The new credential is in {file}", soft_wrap=True)
        if keep_former:
            console.print(f"The old credential is accepted until `rotate-secret {role} --end-former`.", soft_wrap=True)
            return
        console.print(f"The old credential is accepted for {overlap:g} s more.")
        time.sleep(overlap)
    write_atomically(file, current)
    console.print("The old credential is not accepted any more.")
