"""Turns the export of traces on if the environment asks for it. Otherwise OpenTelemetry's SDK is not even imported."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any

from django.core.exceptions import MiddlewareNotUsed

from monitoring.server.tracing import logger


def is_configured(environment: Mapping[str, str]) -> bool:
    """Returns whether the OTEL_* variables ask for an export that txstore supports."""

    def setting(name: str) -> str:
        return environment.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or environment.get(f"OTEL_EXPORTER_OTLP_{name}", "")

    is_disabled = environment.get("OTEL_SDK_DISABLED", "").lower() == "true"
    if is_disabled or not setting("ENDPOINT") or "otlp" not in (environment.get("OTEL_TRACES_EXPORTER") or "otlp"):
        return False
    if setting("PROTOCOL") not in ("", "http/protobuf"):
        logger.error("txstore exports no traces: set the OTLP protocol to http/protobuf, not %s", setting("PROTOCOL"))
        return False
    return True


def middleware(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the tracing middleware. Without an endpoint, Django leaves it out of the chain."""
    if not is_configured(os.environ):
        raise MiddlewareNotUsed
    from monitoring.server.tracing.requests import RequestSpans

    return RequestSpans(get_response)
