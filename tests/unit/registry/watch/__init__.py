"""Tests of kvstore.registry.watch."""
