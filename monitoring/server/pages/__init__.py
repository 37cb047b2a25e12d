"""These modules serve the documentation, and the admin pages on which operators act."""
