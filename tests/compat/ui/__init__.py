"""Tests of the web UI in a browser."""
