"""Each file holds one resource of the REST API: its request bodies, its replies and its views."""
