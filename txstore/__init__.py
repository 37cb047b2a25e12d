"""This package holds txstore's Django project, its REST API, and the code that starts a cluster on one machine."""
