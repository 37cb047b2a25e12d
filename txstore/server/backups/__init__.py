"""Backs up the store continuously, and restores any point in time (docs/architecture/18-backups.md)."""
