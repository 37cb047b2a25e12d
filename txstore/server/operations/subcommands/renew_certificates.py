"""Give this host new keys and certificates while the cluster runs. The programs pick them up by themselves."""

from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from rich.console import Console

from txstore.server.config.data_dir import DataDirError


def run(console: Console, **_: Any) -> None:
    try:
        renewed = settings.DATA_DIR.renew_certificates(force=True)
    except DataDirError as error:
        raise CommandError(str(error)) from error
    for file in renewed:
        console.print(f"Renewed {file}", soft_wrap=True)
