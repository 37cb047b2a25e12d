"""Decides when a session of PostgreSQL must forget the plans within users' routines.

PostgreSQL does not report a statement that it has cached, so the sandbox could not judge it. A rollback therefore ends
with forgetting the routines that were reported. But a run of code may show that their plans can hide nothing from
another such run (routines/reuse.py). These are *kept*.

*Invariant*: while plans are kept, the session gets only rollbacks, transactions that can run no code, and runs of code
with the same role and settings. Before any other request it forgets them.
"""

from __future__ import annotations

import msgspec

from nodes.postgres.client import sandbox
from nodes.postgres.client.prepared import Command


class RoutinePlans:
    """Lists the routines that may have cached plans in one session, by their names in `sandbox.routines_in`."""

    def __init__(self) -> None:
        self.reported: set[str] = set()  # the next rollback forgets these
        self._kept: set[str] = set()
        self._caller: object = None  # the role and the settings for which they are kept
        self._is_safe = False  # the transaction may run beside them
        self._forgotten: set[str] = set()  # within the open transaction, whose rollback would bring their plans back

    def note(self, stack: str) -> None:
        """Notes the routines in the stack of a reported statement."""
        self.reported |= {name for name in sandbox.routines_in(stack) if not name.startswith("txstore_")}

    def begin_without_code(self) -> None:
        """Announces that no code can run until the next rollback."""
        self._is_safe = True

    def begin_run(self, caller: object) -> None:
        """Announces a run of code that makes a new plan for each statement with parameters. Call `end_run` after it."""
        self._is_safe = caller == self._caller
        self._caller = caller

    def end_run(self, keeps: bool) -> None:
        """Keeps the plans of all routines, or leaves all to the rollback."""
        routines = self._kept | self.reported
        self._kept = routines if keeps else set()
        self.reported = set() if keeps else routines

    def end_transaction(self) -> None:
        """Notes that a rollback is due, so that the next request may be any."""
        self._is_safe = False

    @property
    def must_forget(self) -> bool:
        """Returns whether `forget_kept` must precede any request but a rollback."""
        return bool(self._kept) and not self._is_safe

    def forget_kept(self, is_in_transaction: bool) -> list[Command]:
        routines = self._kept
        self._kept = set()
        self._forgotten |= routines if is_in_transaction else set()
        return forgetting(routines)

    def after_rollback(self, is_to_savepoint: bool) -> list[Command]:
        """Returns the commands that must follow a rollback."""
        routines = self.reported | self._forgotten
        self.reported = set()
        self._forgotten = routines if is_to_savepoint else set()
        return forgetting(routines)


def forgetting(routines: set[str]) -> list[Command]:
    """Returns the commands that forget the plans within these routines. DISCARD PLANS would hit our own too."""
    names = msgspec.json.encode(sorted(routines)).decode()
    return [Command("CALL pg_catalog.txstore_forget_plans($1)", (names,))] if routines else []
