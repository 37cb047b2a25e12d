"""Anonymous callers attack the web server with wrong tokens, wrong passwords and requests for public pages."""

from __future__ import annotations

from urllib.parse import urlencode

from tests.e2e.harm.attack import STRANGER, attack
from tests.e2e.harm.attacker import TRANSACTIONS, Attacker

FORM = "application/x-www-form-urlencoded"


@attack(STRANGER)
def wrong_tokens(me: Attacker) -> None:
    """Sends a different wrong token each time."""
    token = me.random.randbytes(32).hex()
    me.ask("POST", TRANSACTIONS, {"statements": [{"sql": "SELECT 1"}]}, Authorization=f"Bearer {token}")


@attack(STRANGER)
def log_ins(me: Attacker) -> None:
    """Tries passwords of the user admin; checking each costs the server time."""
    mark = "a" * 32
    fields = {"csrfmiddlewaretoken": mark, "username": "admin", "password": str(me.random.random())}
    me.ask("POST", "/admin/login/", urlencode(fields).encode(), Content_Type=FORM, Cookie=f"csrftoken={mark}")


@attack(STRANGER)
def readiness(me: Attacker) -> None:
    """Asks for /readyz in a loop, which asks the nodes."""
    me.ask("GET", "/readyz")


@attack(STRANGER)
def scrapes(me: Attacker) -> None:
    """Asks for /metrics in a loop, which asks the nodes."""
    me.ask("GET", "/metrics")


@attack(STRANGER)
def api_document(me: Attacker) -> None:
    """Asks for the OpenAPI document in a loop, in either form."""
    me.ask("GET", "/api/schema/", Accept=me.random.choice(["application/json", "application/vnd.oai.openapi", "*/*"]))


@attack(STRANGER)
def open_pages(me: Attacker) -> None:
    """Asks for the documentation, the log-in page and unknown paths in a loop."""
    unknown = f"/{me.random.randbytes(400).hex()}"
    me.ask("GET", me.random.choice(["/docs/", "/docs/sql", "/api/docs/", "/admin/login/", "/admin/", unknown]))


@attack(STRANGER)
def large_strange_bodies(me: Attacker) -> None:
    """Sends 4 MB to the log-in form and to the API without a token."""
    path = me.random.choice(["/admin/login/", TRANSACTIONS])
    me.ask("POST", path, b"a=" + b"b" * (4 << 20), Content_Type=FORM, Cookie=f"csrftoken={'a' * 32}")
