"""Fetches the signing keys (JWKS) of JWT issuers and serves them to the agent's Envoy."""
