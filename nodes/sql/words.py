"""Lists PostgreSQL 15's keywords, in lower case."""

from __future__ import annotations

# These words must be quoted to name a column or a table.
RESERVED_WORDS = {
    "all", "analyse", "analyze", "and", "any", "array", "as", "asc", "asymmetric", "authorization", "binary",
    "both", "case", "cast", "check", "collate", "collation", "column", "concurrently", "constraint", "create",
    "cross", "current_schema", "default", "deferrable", "desc", "distinct", "do", "else", "end", "except", "false",
    "fetch", "for", "foreign", "freeze", "from", "full", "grant", "group", "having", "ilike", "in", "initially",
    "inner", "intersect", "into", "is", "isnull", "join", "lateral", "leading", "left", "like", "limit", "natural",
    "not", "notnull", "null", "offset", "on", "only", "or", "order", "outer", "overlaps", "placing", "primary",
    "references", "returning", "right", "select", "similar", "some", "symmetric", "table", "tablesample", "then",
    "to", "trailing", "true", "union", "unique", "using", "variadic", "verbose", "when", "where", "window", "with",
}  # fmt: skip

# These words look like columns but are built-in values.
VALUE_WORDS = {
    "current_catalog", "current_date", "current_role", "current_schema", "current_time", "current_timestamp",
    "current_user", "localtime", "localtimestamp", "session_user", "user",
}  # fmt: skip

# These words can be aliases only after AS.
NEED_AS = {
    "array", "char", "character", "create", "day", "except", "fetch", "filter", "for", "from", "grant", "group",
    "having", "hour", "intersect", "into", "isnull", "limit", "minute", "month", "notnull", "offset", "on", "order",
    "over", "overlaps", "precision", "returning", "second", "to", "union", "varying", "where", "window", "with",
    "within", "without", "year",
}  # fmt: skip

# These words begin PostgreSQL statements that this store does not support.
REFUSED_STATEMENTS = {
    "abort", "analyze", "begin", "call", "checkpoint", "close", "cluster", "comment", "commit", "copy",
    "deallocate", "declare", "discard", "do", "end", "execute", "explain", "fetch", "grant", "import",
    "listen", "load", "lock", "merge", "move", "notify", "prepare", "reassign", "refresh", "reindex", "release",
    "reset", "revoke", "rollback", "savepoint", "security", "set", "show", "start", "table", "truncate", "unlisten",
    "vacuum", "values", "with",
}  # fmt: skip

# Every PostgreSQL table has these columns.
SYSTEM_COLUMNS = {"ctid", "xmin", "xmax", "cmin", "cmax", "tableoid"}
