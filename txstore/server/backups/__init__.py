"""Backs up the store to a folder, restores it, and keeps scheduled backups (docs/how-to/backups.md)."""
