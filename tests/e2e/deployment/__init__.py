"""Tests the ways to install, start and upgrade txstore."""
