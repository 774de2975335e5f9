"""Runs the commands and examples of documentation pages."""
