"""Measures the common requests of every API at two sizes, with and without authentication."""
