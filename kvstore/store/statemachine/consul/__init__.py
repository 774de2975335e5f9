"""Consul's sessions and locks, which every member maintains even without Consul's API.

`records` defines how they are stored, and `locks` what happens to them when a lease is revoked.
"""
