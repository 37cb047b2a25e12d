"""Has the embedded PostgreSQL try a schema change, and convert or check the existing rows for it."""
