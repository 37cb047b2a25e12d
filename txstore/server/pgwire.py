"""`python -m txstore.server.pgwire` runs the SQL server."""

from runpy import run_module

run_module("monitoring.server.pgwire", run_name="__main__")
