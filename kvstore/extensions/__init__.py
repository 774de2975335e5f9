"""The optional parts of kvstore."""
