"""Consul's key-value store: `/v1/kv/`, its operations, and blocking queries on keys."""
