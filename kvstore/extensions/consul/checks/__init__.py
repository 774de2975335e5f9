"""Consul's health checks: their definitions, their states and the expiry of TTL checks."""
