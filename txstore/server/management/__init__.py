"""Holds the part of the commands that users' programs may call too."""
