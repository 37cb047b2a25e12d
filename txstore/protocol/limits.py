"""Defines the largest row, from which the limits of all paths that carry rows follow (docs/architecture/sql.md#values).

It also has the limits on connections and on parameters, which both the SQL server and the nodes need.
"""

from txstore.errors import TooLarge

MAX_ROW_BYTES = 16 << 20

# An *image* is the record of a changed row in a shard's log, with the row's new values.
MAX_MESSAGE_BYTES = 2 * MAX_ROW_BYTES + (1 << 20)
"""Limits a request, a result, a log entry and a line of a file. Each has room for one row twice: as text, in which
hex digits and escapes take two bytes for one, or as its image together with the result of RETURNING."""

NUMBER_BYTES = 32  # a number counts this much in a result, because many small values cost more than one long one

MAX_SQL_CONNECTIONS = 4_000  # to one SQL server; its sessions show this as max_connections

MAX_PARAMETERS = 32_000  # of a statement; SQLite takes only a few more


def check_parameter_count(count: int, statement: int = -1) -> None:
    """Raises TooLarge if the statement with this number has more parameters than the engine takes."""
    if count > MAX_PARAMETERS:
        message = f"a statement has at most {MAX_PARAMETERS} parameters: pass many values as one array"
        raise TooLarge(message, statement=statement)
