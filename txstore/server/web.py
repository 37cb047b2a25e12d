"""`python -m txstore.server.web` runs the web server."""

from runpy import run_module

run_module("monitoring.server.web", run_name="__main__")
