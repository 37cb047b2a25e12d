"""Invariants that users declare, and the search for the transaction that broke one (docs/how-to/observability.md)."""
