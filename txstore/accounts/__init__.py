"""Log-in, passwords and API tokens in the admin, and the limits on guessing them."""
