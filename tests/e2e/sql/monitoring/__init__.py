"""Tests the views of statistics, and the admin's pages about SQL."""
