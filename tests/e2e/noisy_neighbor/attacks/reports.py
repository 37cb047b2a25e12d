"""Readers request reports about the store itself, each of which involves all nodes."""

from __future__ import annotations

import uuid

from tests.e2e.noisy_neighbor.attack import READER, attack
from tests.e2e.noisy_neighbor.attacker import TRANSACTIONS, Attacker


@attack(READER)
def lists_and_traces(attacker: Attacker) -> None:
    """Lists 200 transactions by every filter, and asks for the steps and the status of some."""
    which = attacker.random.choice(["newest", "slow", "aborted", "in_doubt"])
    response = attacker.request("GET", f"{TRANSACTIONS}?filter={which}&limit=200")
    found = response.get("results", []) if isinstance(response, dict) else []
    for entry in found[:5]:
        attacker.request("GET", f"{TRANSACTIONS}/{entry['id']}/trace")
        attacker.request("GET", f"{TRANSACTIONS}/{entry['id']}")


@attack(READER)
def searches(attacker: Attacker) -> None:
    """Searches all remembered transactions for a text that none has, and lists the running work."""
    attacker.request("GET", f"{TRANSACTIONS}?statement={attacker.random.randbytes(50).hex()}")
    attacker.request("GET", "/api/v1/running")


@attack(READER)
def unknown_keys(attacker: Attacker) -> None:
    """Asks for the status of keys that nobody has used."""
    attacker.request("GET", f"{TRANSACTIONS}/{uuid.uuid4()}")


@attack(READER)
def status_requests(attacker: Attacker) -> None:
    """Asks for the cluster, its nodes, tables, shards and health in a loop."""
    attacker.request(
        "GET", f"/api/v1/{attacker.random.choice(['cluster', 'nodes', 'tables', 'shards', 'health', 'health/flips'])}"
    )


@attack(READER)
def tokens_in_a_loop(attacker: Attacker) -> None:
    """Makes tokens and lists them."""
    attacker.request("POST", "/api/v1/tokens", {"lifetime_s": 60})
    attacker.request("GET", "/api/v1/tokens")
