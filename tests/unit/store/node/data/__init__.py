"""Tests of kvstore.store.node.data."""
