"""Subcommand implementations, one module per command or command group."""
