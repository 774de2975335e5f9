"""Tests of kvstore.store.statemachine.compaction."""
