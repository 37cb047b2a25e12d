"""The history of the essential metrics, its charts, and the baselines learned from it (docs/explanation/history.md)."""
