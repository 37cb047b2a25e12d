"""These modules handle log-ins, passwords and API tokens in the admin, and limit attempts to guess them."""
