"""Envoy's external authorization service: API key and quota checks for gateway requests."""
