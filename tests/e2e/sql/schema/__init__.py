"""Tests databases and their objects: how they change, show in the catalogs, and are restored."""
