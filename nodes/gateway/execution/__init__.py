"""Plans SQL statements and runs them, in one round of messages or several. Start reading in executor.py."""
