"""`make up` installs, starts and supervises all programs on one machine. Start reading at `up.py`."""
