"""Tests of kvstore.store.node.reads."""
