"""Runs statements that call functions or fire triggers, whose reads are not known beforehand (decision 021)."""
