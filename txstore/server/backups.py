"""`python -m txstore.server.backups` runs an archiver."""

from runpy import run_module

run_module("monitoring.server.backups", run_name="__main__")
