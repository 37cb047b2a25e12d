"""Admits users by what their roles were granted, and carries out the SQL statements that change roles."""
