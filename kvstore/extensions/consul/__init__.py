"""Consul-compatible HTTP API."""
