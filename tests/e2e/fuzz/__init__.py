"""Configures schemathesis, with which tests/e2e/rest/test_fuzz.py fuzzes the API from its OpenAPI document."""
