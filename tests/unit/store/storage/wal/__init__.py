"""Tests of kvstore.store.storage.wal."""
