"""Give this host new keys and certificates while the cluster runs. The programs pick them up by themselves."""

import time
from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from rich.console import Console

from monitoring.server import store
from monitoring.server.operations import credentials

# Programs renew their connections within some seconds. A REST request that began before that may take a minute.
OVERLAP_S = 65.0


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--revoke-former", action="store_true", help="then revoke the former credentials")
    parser.add_argument("--overlap", type=float, default=OVERLAP_S, help="seconds until they are revoked (%(default)g)")


def run(console: Console, revoke_former: bool, overlap: float, **_: Any) -> None:
    if not 0 <= overlap <= 86_400:
        raise CommandError("--overlap is a number of seconds from 0 to 86400.")
    if not revoke_former:
        _renew(console)
        return
    settings.DATA_DIR.authority()  # This raises if the host cannot issue certificates, before anything is changed.
    with store.operator_client() as cluster:
        former = credentials.of_this_host()
        credentials.save(cluster, former)  # if this command is interrupted, `revoke-credential --serial` can finish it
        _renew(console)
        console.print(f"The former credentials are accepted for {overlap:g} s more.")
        time.sleep(overlap)
        credentials.revoke(cluster, former)
    console.print("The former credentials are revoked.")


def _renew(console: Console) -> None:
    for file in settings.DATA_DIR.renew_certificates(force=True):
        console.print(f"Renewed {file}", soft_wrap=True, markup=False)
