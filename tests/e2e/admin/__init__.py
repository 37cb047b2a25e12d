"""Tests the admin in a browser."""
