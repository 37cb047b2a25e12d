"""Lets registered PostgreSQL databases take part in transactions over REST.

A database is *registered* when an admin has entered its address and account in the admin pages. Start reading at
`transaction.py`, which follows a request through the other modules.
See docs/architecture/features.md#other-databases.
"""
