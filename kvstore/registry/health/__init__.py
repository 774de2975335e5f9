"""Decides whether instances are alive: heartbeats, expiry, self-preservation and health checks."""
