"""Defines the flows' clients. They check each response, because pretix reports most failures with the status 200."""

from django.http import HttpResponse
from django.test import Client

_HOST = {"Host": "localhost:8000"}  # pretix's default address


class Browser:
    """Follows redirects, and asserts that the last page contains the text `shows`."""

    def __init__(self) -> None:
        self._client = Client(headers=_HOST)

    def forget_cookies(self) -> None:
        self._client.cookies.clear()

    def get(self, path: str, shows: str, query: dict[str, object] | None = None) -> HttpResponse:
        return _checked(self._client.get(path, query, follow=True), shows)

    def post(self, path: str, form: dict[str, object], shows: str) -> HttpResponse:
        return _checked(self._client.post(path, form, follow=True), shows)


class RestClient:
    """Sends JSON, and asserts the status of a success."""

    def __init__(self, authorization: str) -> None:
        self._client = Client(headers={**_HOST, "Authorization": authorization})

    def get(self, path: str, query: dict[str, object]) -> HttpResponse:
        return _with_status(self._client.get(path, query), 200)

    def post(self, path: str, body: object) -> HttpResponse:
        return _with_status(self._client.post(path, body, "application/json"), 201)

    def patch(self, path: str, body: object) -> HttpResponse:
        return _with_status(self._client.patch(path, body, "application/json"), 200)


def _with_status(response: HttpResponse, status: int) -> HttpResponse:
    path = response.request["PATH_INFO"]
    assert response.status_code == status, f"{path} answered {response.status_code}: {response.getvalue()[:500]}"
    return response


def _checked(response: HttpResponse, shows: str) -> HttpResponse:
    """Returns the body in a new response, because a streamed one can be read only once."""
    page = HttpResponse(_with_status(response, 200).getvalue())
    assert shows in page.text, f"{response.request['PATH_INFO']} does not show {shows!r}"
    return page
