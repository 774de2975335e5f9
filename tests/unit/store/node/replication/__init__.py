"""Tests of kvstore.store.node.replication."""
