"""Has the embedded PostgreSQL run a statement on rows from the shards: in memory, from files, or from a cache."""
