"""These modules turn the environment and the home directory into Django's settings."""
