"""Django loads a backend's `DatabaseWrapper` from this module."""

from django.db.backends.postgresql import base


class DatabaseWrapper(base.DatabaseWrapper):
    """This is Django's backend under another name, by which `txstore.atomic` knows the store without connecting."""

    display_name = "txstore"
