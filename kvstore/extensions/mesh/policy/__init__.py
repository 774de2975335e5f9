"""Decides which resources apply to a workload or a host, and merges them."""
