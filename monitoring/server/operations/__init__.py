"""Operators change leaders and nodes through these modules, and each change is logged."""
