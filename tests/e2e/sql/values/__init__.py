"""Tests times, users' types, and large rows and statements."""
