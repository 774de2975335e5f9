"""Consul's nodes and services: registration, lookups, `/v1/catalog/` and `/v1/health/`."""
