"""Health checks: the rules, their runs and results, and the one verdict that follows from them."""
