"""Installs the shop, or runs one of its clients. The password is in PGPASSWORD."""

from __future__ import annotations

import argparse
import os
import select
import sys
from pathlib import Path

import django
import msgspec
from django.conf import settings
from psycopg.conninfo import conninfo_to_dict

from tests.e2e.moving.shop.ledger import Side, Signal


def set_up_django(source: str, store: str) -> None:
    def database(address: str) -> dict[str, object]:
        keywords = {name.removeprefix("db").upper(): value for name, value in conninfo_to_dict(address).items()}
        return {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **keywords}

    settings.configure(
        DATABASES={"default": database(source), Side.SOURCE: database(source), Side.STORE: database(store)},
        INSTALLED_APPS=["tests.e2e.moving.shop"],
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        TIME_ZONE="UTC",
    )
    django.setup()


def run_client(number: int, ledger: Path, pause_s: float) -> None:
    from tests.e2e.moving.shop.client import Client

    client = Client(number)
    sides = [Side.SOURCE]
    is_paused = False
    with ledger.open("ab", buffering=0) as file:
        while True:
            if not select.select([sys.stdin], [], [], None if is_paused else pause_s)[0]:
                for side in sides:
                    file.write(msgspec.json.encode(client.attempt(side)) + b"\n")
                continue
            signal = Signal(os.read(sys.stdin.fileno(), 1))
            if signal == Signal.END:
                return
            if signal == Signal.TRY_STORE:
                sides = list(Side)
            else:
                is_paused = signal == Signal.PAUSE
            os.write(sys.stdout.fileno(), signal.value)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source")
    parser.add_argument("store")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("install").add_argument("clients", type=int)
    client = commands.add_parser("client")
    client.add_argument("number", type=int)
    client.add_argument("ledger", type=Path)
    client.add_argument("pause_s", type=float)
    arguments = parser.parse_args()
    set_up_django(arguments.source, arguments.store)
    if arguments.command == "install":
        from tests.e2e.moving.shop.install import install

        install(arguments.clients)
    else:
        run_client(arguments.number, arguments.ledger, arguments.pause_s)


if __name__ == "__main__":
    main()
