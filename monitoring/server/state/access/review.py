"""Takes a transaction through the steps: check the rules, apply the consequences, and describe all of it."""

from monitoring.server.accounts import actors
from monitoring.server.state.access import consequences, descriptions, leases, rules
from monitoring.server.state.access.accounts import RIGHTS_TABLES, TOKENS, Accounts, Transition
from monitoring.server.state.tables import ADMIN_TOKEN, Rows
from txstore.protocol.requests import Statement


def review(before: dict[str, Rows], written: set[str]) -> list[Statement]:
    """Reviews SQLite's open transaction, which has the changes of all other hosts by now, and may add writes to it.

    `before` has the former rows of the tables that it has touched, and `written` the names of those that it has
    changed. Returns the statements that end leases and write the audit log, which must commit with it. Raises
    Forbidden or another StoreError.
    """
    if written.isdisjoint({*RIGHTS_TABLES, TOKENS, ADMIN_TOKEN}) or actors.only_checks_password.get():
        return []
    actor = actors.current()
    transition = _transition(before)
    rules.check(transition, actor)
    consequences.apply(transition, actor)
    complete = _transition(before)
    changes = descriptions.describe(complete)
    return leases.revocations(complete) + ([actor.log(changes)] if changes else [])


def _transition(before: dict[str, Rows]) -> Transition:
    new = Accounts.present()
    return Transition(Accounts(lambda name: before[name] if name in before else new.rows(name)), new, set(before))
