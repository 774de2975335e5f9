"""Runs the examples, and the commands in the documentation."""
