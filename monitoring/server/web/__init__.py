"""The web server reads requests on an event loop and has Django answer them in threads. Start at `asgi.py`."""
