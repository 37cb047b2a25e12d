"""The monitoring pages of the admin: their views, and the contexts of their templates."""
