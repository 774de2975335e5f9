"""Measures what teams on one cluster cost each other."""
