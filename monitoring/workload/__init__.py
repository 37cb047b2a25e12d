"""Shows what runs now and who waits for whom, and keeps the statistics of statements and tables."""
