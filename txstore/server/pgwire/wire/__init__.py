"""Frames messages, logs clients in, and converts values between PostgreSQL's formats."""
