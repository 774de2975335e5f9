"""The audit log: its events, filters and file. The front ends decide what to record."""
