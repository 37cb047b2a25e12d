"""`make drill` causes six faults under load, and measures what reports each first (docs/how-to/observability.md)."""
