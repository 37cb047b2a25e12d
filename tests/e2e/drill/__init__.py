"""`make drill` causes six faults under load, and measures what reports each one first (docs/how-to/alerts.md)."""
