"""Shared building blocks: metrics, fault injection, listeners, and parsers for files and values."""
