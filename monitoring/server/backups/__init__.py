"""Backs up the store continuously, and restores any point in time (docs/architecture/features.md#backups)."""
