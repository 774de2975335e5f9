"""Benchmarks of maintenance operations on populated clusters."""
