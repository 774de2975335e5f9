"""Tests of kvstore.store.storage.lmdb."""
