"""Tests with third-party clients and servers."""
