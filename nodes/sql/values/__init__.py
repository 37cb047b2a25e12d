"""PostgreSQL's values and functions in Python, for the statements that the shards run themselves."""
