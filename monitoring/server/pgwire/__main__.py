"""`python -m txstore.server.pgwire` serves PostgreSQL's protocol, on 127.0.0.1 unless `--address` says otherwise."""

from __future__ import annotations

import argparse
import os
import sys

import django
import uvloop
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from nodes.resources import set_batch_scheduling
from txstore.config import environment, tls


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m txstore.server.pgwire", description="The SQL server of txstore.")
    parser.add_argument("--address", default="127.0.0.1", help="the address to listen on (default: %(default)s)")
    address = parser.parse_args().address
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "txstore.settings")
    try:
        django.setup()
        from monitoring.server.pgwire.server import PgwireServer  # this import needs Django's apps to be loaded

        certificate = tls.server_certificate(tls.Server.SQL, settings.DATA_DIR, os.environ)
        set_batch_scheduling(True)
        uvloop.run(PgwireServer(certificate).serve(address, environment.sql_port(os.environ)))
    except (ImproperlyConfigured, OSError) as error:
        sys.exit(f"The SQL server cannot start: {error}")


if __name__ == "__main__":
    main()
