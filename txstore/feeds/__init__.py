"""This app delivers a table's changes to signals or webhooks, and saves its position (docs/how-to/feeds.md)."""

from django.dispatch import Signal

changed = Signal()
"""`manage.py feed` sends this with the keyword arguments `name`, `table` and `page`, which is a
`txstore.protocol.feed.Changes`. If a receiver raises an exception, all receivers get the page again."""
