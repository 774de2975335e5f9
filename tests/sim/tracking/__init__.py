"""Histories, models and accessors shared by all invariants."""
