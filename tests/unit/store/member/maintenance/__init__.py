"""Tests of kvstore.store.member.maintenance."""
