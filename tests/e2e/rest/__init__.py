"""Tests the web server and its API."""
