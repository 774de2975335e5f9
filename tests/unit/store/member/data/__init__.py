"""Tests of kvstore.store.member.data."""
