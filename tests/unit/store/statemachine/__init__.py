"""Tests of kvstore.store.statemachine."""
