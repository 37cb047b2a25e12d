"""Asks the operator before a command changes data."""

from contextlib import suppress

from django.core.management.base import CommandError

UNCHANGED = "Nothing was changed."


def confirm(question: str) -> None:
    """Raises CommandError unless the answer is yes. A command that asks this way must have the option --yes."""
    with suppress(EOFError):
        if input(f"{question} [y/N] ").strip().lower() in ("y", "yes"):
            return
    raise CommandError(f"That was not confirmed. {UNCHANGED} With --yes, the command does not ask.")
