"""Reads of the state machine: views, ranges, key counts and listings, and their caches."""
