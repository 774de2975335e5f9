"""Helpers for tests of the Python client."""
