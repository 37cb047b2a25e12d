"""Holds the programs in front of the nodes: the web server, the SQL server, the Celery worker and the launcher."""
