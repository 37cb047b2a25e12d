"""Configures schemathesis, with which tests/e2e/test_fuzz.py fuzzes the API from its OpenAPI document."""
