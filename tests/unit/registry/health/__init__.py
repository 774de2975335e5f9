"""Tests of kvstore.registry.health."""
