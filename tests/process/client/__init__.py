"""Tests of the Python client and its integrations against real servers."""
