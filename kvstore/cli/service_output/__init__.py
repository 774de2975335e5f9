"""Argument parsing and output rendering for the `service` commands."""
