"""The options and commands for backups in a destination."""
