"""Defines the REST peers: one view does nothing, and one moves money by two-phase commit over two PostgreSQL servers.

Both use the product's server, middleware, authentication, parser and renderer. `TXSTORE_BENCH_DSNS` names the servers.
Each thread keeps its own connections, as it would in a well-written application.
"""

from __future__ import annotations

import json
import os
import secrets
import threading

from django.urls import path
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from benchmarks.postgres import TwoPhase
from monitoring.server.api.endpoints.health import healthz

_local = threading.local()


class NoopView(APIView):
    """Parses the body and replies."""

    def post(self, request: Request) -> Response:
        return Response({"state": "committed", "statements": len(request.data["statements"])})


class TransferView(APIView):
    """Moves one unit from `source` to `target`, which are on different servers."""

    def post(self, request: Request) -> Response:
        if not hasattr(_local, "servers"):
            _local.servers = TwoPhase(json.loads(os.environ["TXSTORE_BENCH_DSNS"]), secrets.token_hex(8))
        _local.servers.move(request.data["source"], request.data["target"])
        return Response({"state": "committed"})


urlpatterns = [
    path("healthz", healthz),
    path("nothing", NoopView.as_view()),
    path("transfer", TransferView.as_view()),
]
