"""Replace the credential of nodes, clients or operators while everything runs, such as `rotate-secret client`. The
former one is accepted for a minute more."""

from __future__ import annotations

import os
import secrets
import time
from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from rich.console import Console

from txstore.config.home import write_whole

# Programs renew their connections within some seconds. A request that began before that may take a minute.
OVERLAP_S = 65.0


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("role", choices=("node", "client", "operator"), help="whose credential")
    former = parser.add_mutually_exclusive_group()
    former.add_argument("--overlap", type=float, default=OVERLAP_S, help="seconds to accept both (%(default)g)")
    former.add_argument("--keep-former", action="store_true", help="accept the former one until it is ended")
    former.add_argument("--end-former", action="store_true", help="make no new one, and end the former one now")


def run(console: Console, role: str, overlap: float, keep_former: bool, end_former: bool, **_: Any) -> None:
    """All programs of the home read the file, so there is nobody to tell."""
    file = settings.HOME.credential_file(role)
    if not file.exists():
        raise CommandError(f"There is no credential yet at {file}: start the cluster with `make up`.")
    if file.stat().st_uid != os.geteuid():
        raise CommandError(f"{file} belongs to another user, as whom the programs run: give this command as that one.")
    present = file.read_text().strip().splitlines()[0]
    if not end_former:
        former, present = present, secrets.token_urlsafe(32)
        write_whole(file, f"{present}\n{former}")
        console.print(f"The new credential is in {file}", soft_wrap=True)
        if keep_former:
            console.print(f"The former one is accepted until `rotate-secret {role} --end-former`.", soft_wrap=True)
            return
        console.print(f"The former one is accepted for {overlap:g} s more.")
        time.sleep(overlap)
    write_whole(file, present)
    console.print("The former one is not accepted any more.")
