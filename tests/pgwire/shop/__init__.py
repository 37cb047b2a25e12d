"""A small Django project that uses `txstore.backend`."""
