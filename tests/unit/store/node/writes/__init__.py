"""Tests of kvstore.store.node.writes."""
