"""Tests of kvstore.store.statemachine.reads."""
