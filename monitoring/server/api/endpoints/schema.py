"""Serves the OpenAPI document and the page that shows it. Neither needs a token."""

from drf_spectacular.views import SpectacularSwaggerSplitView
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from monitoring.server.api.openapi import document
from monitoring.server.api.validation import JSONRenderer


class DocumentView(APIView):
    """Serves the OpenAPI document."""

    authentication_classes = ()
    permission_classes = ()
    throttle_classes = ()

    def get(self, request: Request) -> Response:
        return Response(document())


class DocumentPage(SpectacularSwaggerSplitView):
    """Shows the document in Swagger UI. The script has its own address, as the Content-Security-Policy requires."""

    throttle_classes = []

    def handle_exception(self, exc: Exception) -> Response:
        """Renders an error as JSON, although the page itself is HTML."""
        self.request.accepted_renderer = JSONRenderer()
        return super().handle_exception(exc)
