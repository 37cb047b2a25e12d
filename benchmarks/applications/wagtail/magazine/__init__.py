"""The page types of a magazine, as Wagtail's tutorial builds them."""
