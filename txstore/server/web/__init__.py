"""The web server. It reads requests on an event loop and has Django answer them in threads.

| file | decides |
|---|---|
| `front.py` | how a request passes through the other modules |
| `connections.py`, `crowd.py` | when a connection is too slow; which one ends when there are too many |
| `callers.py` | who the caller is, before Django has seen the request |
| `lanes.py`, `jobs.py` | whose request gets a thread next; when a request is over |
| `threads.py`, `django_calls.py`, `answers.py` | how a thread asks Django, and what goes back |
| `events.py`, `tails.py` | how a change feed becomes a stream of server-sent events |
| `serving.py`, `limits.py` | how it is started, and its settings |
"""
