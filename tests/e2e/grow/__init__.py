"""Grows and shrinks a cluster of real processes (`make grow`). This package is also the Django app of that run."""
