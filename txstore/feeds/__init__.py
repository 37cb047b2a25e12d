"""This app delivers a table's changes to signals or webhooks, and saves its position (docs/how-to/feeds.md)."""

from django.dispatch import Signal

changed = Signal()
"""The Django signal by which `manage.py feed NAME TABLE` delivers each page of a table's changes.

Receivers run in the process of that command, and get these keyword arguments:

- `name`: the name of the feed.
- `table`: the name of the table.
- `page`: a `txstore.protocol.feed.Changes`. Each of its `changes` has a `commit_ts`, and the row `before` and `after`.
  A page without changes comes every ten seconds.

If a receiver raises an exception, all receivers get the page again. They may also get a page twice after a crash.
"""
