"""Says what a restore has brought back, and what it has left out."""

from typing import NamedTuple

from monitoring.server.backups.grants import Omission, SavedRoles
from monitoring.server.backups.terminal import one_line, visible_sql
from txstore.protocol.requests import SchemaObject


class Restored(NamedTuple):
    """Counts the tables and the rows that a restore has published.

    Its `notes` tell the user what else has come back, and what has not. If it `has_users`, it has replaced all users.
    """

    tables: int
    rows: int
    notes: tuple[str, ...] = ()
    has_users: bool = False


def grantees_note(objects: list[SchemaObject], roles: SavedRoles) -> list[str]:
    """Names the roles that have grants again."""
    grantees = {
        roles.name(grant.grantee)
        for obj in objects
        for grant in obj.privileges.grants
        if grant.grantee != obj.privileges.owner
    }
    note = f"These roles have their grants again: {', '.join(sorted(grantees))}."
    return [one_line(note)] if grantees else []


def as_notes(omissions: list[Omission]) -> tuple[str, ...]:
    """Returns one note for each reason, with its statements on the following lines."""
    by_heading: dict[str, list[str]] = {}
    for reason, statements, advice in omissions:
        heading = one_line(f"{reason}. {advice}:" if statements else f"{reason}.")
        by_heading.setdefault(heading, []).extend(f"    {visible_sql(sql)};" for sql in statements)
    return tuple("\n".join([heading, *lines]) for heading, lines in by_heading.items())
