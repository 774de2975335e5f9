"""Reads the catalog and the keys of a Consul cluster, for `service import`."""
