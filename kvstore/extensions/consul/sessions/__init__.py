"""Consul's sessions: `/v1/session/`, their invalidation by checks, and lock delays."""
