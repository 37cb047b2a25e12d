"""Calls the agent of another host (monitoring/server/agent.py) over HTTPS."""

from __future__ import annotations

import ssl
from contextlib import closing
from http.client import HTTPException
from typing import Any

import msgspec

from txstore.http_client import DeadlineTlsConnection, shut_down_after

MAX_RESPONSE_BYTES = 4 << 20


class AgentError(Exception):
    """The agent refused a request, or was not reached. The message is meant for the user."""

    def __init__(self, message: str, is_retryable: bool) -> None:
        super().__init__(message)
        self.is_retryable = is_retryable


def call[T](agent: str, tls: ssl.SSLContext, path: str, secret: str, body: Any, result: type[T], timeout_s: float) -> T:
    """Sends `body` as JSON to the agent at `host:port`, and returns its answer as the type `result`.

    `secret` is sent as a bearer token. Raises AgentError, which is retryable if the agent or its cluster does not
    answer.
    """
    try:
        with closing(DeadlineTlsConnection(agent, timeout=timeout_s, context=tls)) as connection:
            connection.request("POST", path, msgspec.json.encode(body), {"Authorization": f"Bearer {secret}"})
            with shut_down_after(timeout_s, connection.sock), connection.getresponse() as response:
                data = response.read(MAX_RESPONSE_BYTES)
        if response.status != 200:
            raise AgentError(msgspec.json.decode(data, type=str), is_retryable=response.status == 503)
        return msgspec.json.decode(data, type=result)
    except ssl.SSLCertVerificationError as error:
        raise AgentError(f"The certificate of {agent} is refused: {error.verify_message}.", False) from error
    except (OSError, HTTPException, OverflowError, UnicodeError, msgspec.DecodeError) as error:
        raise AgentError(f"The agent at {agent} does not answer: {error}.", is_retryable=True) from error


def trusting(authority: str) -> ssl.SSLContext:
    """Returns a context that trusts only these certificates, of which one may be an intermediate authority."""
    context = ssl.create_default_context(cadata=authority)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
