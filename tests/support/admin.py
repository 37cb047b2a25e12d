"""Uses Django's admin over plain HTTP: logs in, gets pages and submits forms."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import httpx

from tests.support.rest import http_client


class AdminClient:
    """Keeps one browser's cookies for the web server at `address` (host:port)."""

    def __init__(self, address: str) -> None:
        self.url = f"http://{address}"
        self._http = http_client(address)
        self._http.follow_redirects = True
        self._http.headers.update({"Referer": self.url, "Connection": "close"})

    def cookie(self) -> str:
        """Returns the value of the Cookie header."""
        return "; ".join(f"{each.name}={each.value}" for each in self._http.cookies.jar)

    def get(self, path: str) -> str:
        """Returns the page, or raises httpx.HTTPStatusError."""
        return self._http.get(path).raise_for_status().text

    def post(self, path: str, fields: Mapping[str, Any]) -> str:
        """Submits the form at `path` and returns the resulting page."""
        return self.submit(path, path, fields).text

    def submit(self, path: str, action: str, fields: Mapping[str, Any]) -> httpx.Response:
        """Sends a form of the page at `path` to `action`, and returns the response after all redirects."""
        token = re.search(r'name="csrfmiddlewaretoken" value="([^"]+)"', self.get(path))
        assert token, f"{path} has no form"
        return self._http.post(action, data={"csrfmiddlewaretoken": token[1], **fields}).raise_for_status()

    def log_in(self, password: str, user: str = "admin") -> None:
        page = self.post("/admin/login/?next=/admin/", {"username": user, "password": password, "next": "/admin/"})
        assert "/admin/logout/" in page, "the password was not accepted"
