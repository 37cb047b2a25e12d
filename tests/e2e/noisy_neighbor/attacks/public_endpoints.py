"""Anonymous callers attack the web server with wrong tokens, wrong passwords and requests for public pages."""

from __future__ import annotations

from urllib.parse import urlencode

from tests.e2e.noisy_neighbor.attack import ANONYMOUS, attack
from tests.e2e.noisy_neighbor.attacker import TRANSACTIONS, Attacker

FORM = "application/x-www-form-urlencoded"


@attack(ANONYMOUS)
def wrong_tokens(attacker: Attacker) -> None:
    """Sends a different wrong token each time."""
    token = attacker.random.randbytes(32).hex()
    attacker.request("POST", TRANSACTIONS, {"statements": [{"sql": "SELECT 1"}]}, Authorization=f"Bearer {token}")


@attack(ANONYMOUS)
def logins(attacker: Attacker) -> None:
    """Tries passwords of the user admin; checking each costs the server time."""
    csrf = "a" * 32
    fields = {"csrfmiddlewaretoken": csrf, "username": "admin", "password": str(attacker.random.random())}
    attacker.request("POST", "/admin/login/", urlencode(fields).encode(), Content_Type=FORM, Cookie=f"csrftoken={csrf}")


@attack(ANONYMOUS)
def readiness(attacker: Attacker) -> None:
    """Asks for /readyz in a loop, which asks the nodes."""
    attacker.request("GET", "/readyz")


@attack(ANONYMOUS)
def scrapes(attacker: Attacker) -> None:
    """Asks for /metrics in a loop, which asks the nodes."""
    attacker.request("GET", "/metrics")


@attack(ANONYMOUS)
def api_document(attacker: Attacker) -> None:
    """Asks for the OpenAPI document in a loop, in either form."""
    attacker.request(
        "GET", "/api/schema/", Accept=attacker.random.choice(["application/json", "application/vnd.oai.openapi", "*/*"])
    )


@attack(ANONYMOUS)
def open_pages(attacker: Attacker) -> None:
    """Asks for the documentation, the log-in page and unknown paths in a loop."""
    unknown = f"/{attacker.random.randbytes(400).hex()}"
    attacker.request(
        "GET", attacker.random.choice(["/docs/", "/docs/sql", "/api/docs/", "/admin/login/", "/admin/", unknown])
    )


@attack(ANONYMOUS)
def large_anonymous_bodies(attacker: Attacker) -> None:
    """Sends 4 MB to the log-in form and to the API without a token."""
    path = attacker.random.choice(["/admin/login/", TRANSACTIONS])
    attacker.request("POST", path, b"a=" + b"b" * (4 << 20), Content_Type=FORM, Cookie=f"csrftoken={'a' * 32}")
