"""Tests of kvstore.store.node.maintenance."""
