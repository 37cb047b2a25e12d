"""Runs `manage.py cluster` in this process, and reads its output."""

from __future__ import annotations

import re
from io import StringIO

from django.core.management import call_command


def run(*arguments: str) -> str:
    printed = StringIO()
    call_command("cluster", *arguments, stdout=printed)
    return printed.getvalue()


def row(printed: str, first: str) -> list[str]:
    """Returns the cells of the table row that begins with `first`."""
    line = next(line for line in printed.splitlines() if re.match(rf"│ {first} ", line))
    return [cell.strip() for cell in line.strip("│").split("│")]
