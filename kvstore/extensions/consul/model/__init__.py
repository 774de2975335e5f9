"""Consul's records and their form in the store. Performs no I/O."""
