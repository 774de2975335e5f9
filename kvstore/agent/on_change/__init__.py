"""Runs a command and renders templates whenever the instances of services change."""
