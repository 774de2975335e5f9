"""Argument parsing and output rendering for the `mesh` commands."""
