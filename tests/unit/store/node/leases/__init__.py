"""Tests of kvstore.store.node.leases."""
