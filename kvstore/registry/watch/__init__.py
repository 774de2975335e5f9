"""Watches on services: their change feeds, and the acknowledgments of subscribers."""
