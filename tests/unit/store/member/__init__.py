"""Tests of kvstore.store.member."""
