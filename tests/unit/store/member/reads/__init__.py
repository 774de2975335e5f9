"""Tests of kvstore.store.member.reads."""
