"""Consul's snapshots: `/v1/snapshot`, the archive format, and saving and restoring the data."""
