"""The admin pages on which operators act, and the documentation as pages."""
