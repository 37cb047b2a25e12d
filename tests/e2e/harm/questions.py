"""Readers request reports about the store itself, each of which involves all nodes."""

from __future__ import annotations

import uuid

from tests.e2e.harm.attack import READER, attack
from tests.e2e.harm.attacker import TRANSACTIONS, Attacker


@attack(READER)
def lists_and_traces(me: Attacker) -> None:
    """Lists 200 transactions by every filter, and asks for the steps and the fate of some."""
    which = me.random.choice(["newest", "slow", "aborted", "in_doubt"])
    answer = me.ask("GET", f"{TRANSACTIONS}?filter={which}&limit=200")
    found = answer.get("results", []) if isinstance(answer, dict) else []
    for entry in found[:5]:
        me.ask("GET", f"{TRANSACTIONS}/{entry['id']}/trace")
        me.ask("GET", f"{TRANSACTIONS}/{entry['id']}")


@attack(READER)
def searches(me: Attacker) -> None:
    """Searches all remembered transactions for a text that none has, and lists the running work."""
    me.ask("GET", f"{TRANSACTIONS}?statement={me.random.randbytes(50).hex()}")
    me.ask("GET", "/api/v1/running")


@attack(READER)
def unknown_fates(me: Attacker) -> None:
    """Asks for the fate of keys that nobody has used."""
    me.ask("GET", f"{TRANSACTIONS}/{uuid.uuid4()}")


@attack(READER)
def status_questions(me: Attacker) -> None:
    """Asks for the cluster, its nodes, tables, shards and health in a loop."""
    me.ask("GET", f"/api/v1/{me.random.choice(['cluster', 'nodes', 'tables', 'shards', 'health', 'health/flips'])}")


@attack(READER)
def tokens_in_a_loop(me: Attacker) -> None:
    """Makes tokens and lists them."""
    me.ask("POST", "/api/v1/tokens", {"lifetime_s": 60})
    me.ask("GET", "/api/v1/tokens")
