"""Renders templates and runs a command whenever keys or the instances of services change."""
