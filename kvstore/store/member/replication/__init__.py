"""Decides when, and through which members, entries and commit notices reach the followers."""
