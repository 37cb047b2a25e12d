"""Names the hidden databases that a restore fills, and the statements that publish what they hold.

A *hidden* database is one that no list shows and no name finds. A statement reaches it only as a superuser, and with
its namespace in its context, which neither SQL nor REST can ask for. Only statements with `is_restore` create, alter or
drop one. A restore holds a named lock while it lives, and the nodes drop its databases once that is free.

*Invariant*: a restore has its lock before it has a database, and never takes that lock a second time.
"""

import re

from txstore.protocol.library_sql import OWN_LOCKS

# These two are followed by JSON, like those in roles.py. nodes/sql/ddl/publishing.py explains them.
ADOPT_ROWS = "ALTER SYSTEM ADOPT ROWS"
PUBLISH_OBJECTS = "ALTER SYSTEM MOVE OBJECTS"
# With this option of CREATE DATABASE, the namespace of a hidden database shows the name that it is going to get.
FIRST_NAME_OPTION = "txstore_first_name"

_HIDDEN = re.compile(r"#restore-([0-9a-f]{32})-\d+")


def hidden_name(restore_id: str, number: int) -> str:
    """Returns the name for one of a restore's databases. The id has 32 hexadecimal digits."""
    return f"#restore-{restore_id}-{number}"


def restore_of(database: str) -> str:
    """Returns the id of the restore to which the database with this name belongs, or "" if it is not hidden."""
    return match[1] if (match := _HIDDEN.fullmatch(database)) else ""


def lock_name(restore_id: str) -> str:
    """Returns the name of the lock which shows that a restore is alive."""
    return f"{OWN_LOCKS}restore.{restore_id}"
