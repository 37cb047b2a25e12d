"""These modules turn the environment and the data directory into Django's settings."""
