"""Fuzz tests for every parser and request converter. `targets` lists them."""
