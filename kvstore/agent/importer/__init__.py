"""Imports instances from another registry and keeps them synchronized during a migration."""
