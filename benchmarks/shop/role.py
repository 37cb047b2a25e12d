"""The clients log in as a role that owns nothing and has only GRANTs, as an application should."""

import psycopg
from psycopg.conninfo import make_conninfo

CREDENTIALS = {"user": "shop", "password": "only for a benchmark"}


def grant_all_tables(owner_dsn: str) -> str:
    """Creates the role if it is missing. Returns its connection string."""
    with psycopg.connect(owner_dsn, autocommit=True) as connection:
        if not connection.execute("SELECT FROM pg_roles WHERE rolname = 'shop'").fetchall():
            connection.execute(f"CREATE ROLE shop LOGIN PASSWORD '{CREDENTIALS['password']}'")
        connection.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO shop")
        connection.execute("GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO shop")
    return make_conninfo(owner_dsn, **CREDENTIALS)
