"""Shows a statement its SQL session within the embedded PostgreSQL, and collects its effects on that session."""
