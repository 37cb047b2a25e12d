"""`python -m txstore.server.web` runs the web server, on 127.0.0.1 unless `--address` says otherwise."""

from __future__ import annotations

import argparse
import os
import sys

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from monitoring.server.wsgi import application
from txstore.config import tls


def main() -> None:
    from monitoring.server.web.server import serve  # this import needs Django's apps to be loaded

    parser = argparse.ArgumentParser(prog="python -m txstore.server.web", description="The web server of txstore.")
    parser.add_argument("--address", default="127.0.0.1", help="the address to listen on (default: %(default)s)")
    port = int(os.environ.get("TXSTORE_WEB_PORT") or 8000)
    try:
        certificate = tls.server_certificate(tls.Server.WEB, settings.DATA_DIR, os.environ)
    except ImproperlyConfigured as error:
        sys.exit(f"The web server cannot start: {error}")
    serve(application, parser.parse_args().address, port, settings.WEB_LIMITS, certificate)


if __name__ == "__main__":
    main()
