"""Tests of kvstore.store.node.membership."""
