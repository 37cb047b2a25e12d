"""The history of the essential metrics, its charts, and its learned baselines (docs/how-to/observability.md)."""
