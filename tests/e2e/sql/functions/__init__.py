"""Tests functions, procedures and triggers."""
