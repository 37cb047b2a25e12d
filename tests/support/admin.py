"""Uses Django's admin over plain HTTP: logs in, gets pages and submits forms."""

from __future__ import annotations

import re
import urllib.parse
import urllib.request
from collections.abc import Mapping
from http.cookiejar import CookieJar
from typing import Any

from tests.support.waiting import TIMEOUT_S


class AdminDoor:
    """Keeps one browser's cookies for the web server at `address` (host:port)."""

    def __init__(self, address: str) -> None:
        self.url = f"http://{address}"
        self._cookies = CookieJar()
        self._opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(self._cookies))

    def cookie(self) -> str:
        """Returns the value of the Cookie header."""
        return "; ".join(f"{each.name}={each.value}" for each in self._cookies)

    def get(self, path: str) -> str:
        """Returns the page, or raises urllib's HTTPError."""
        with self._opener.open(self.url + path, timeout=TIMEOUT_S) as answer:
            return str(answer.read().decode())

    def post(self, path: str, fields: Mapping[str, Any]) -> str:
        """Submits the form at `path` and returns the resulting page."""
        token = re.search(r'name="csrfmiddlewaretoken" value="([^"]+)"', self.get(path))
        assert token, f"{path} has no form"
        body = urllib.parse.urlencode({"csrfmiddlewaretoken": token[1], **fields}, doseq=True).encode()
        request = urllib.request.Request(self.url + path, body, {"Referer": self.url})
        with self._opener.open(request, timeout=TIMEOUT_S) as answer:
            return str(answer.read().decode())

    def log_in(self, password: str) -> None:
        page = self.post("/admin/login/?next=/admin/", {"username": "admin", "password": password, "next": "/admin/"})
        assert "/admin/logout/" in page, "the password was not accepted"
