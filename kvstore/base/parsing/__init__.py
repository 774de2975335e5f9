"""Parsers for text files, data formats and values in Go's syntax."""
