"""Implements two-phase commit. Each role has a package, and the roles share only the modules at this level."""
