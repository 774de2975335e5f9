"""Tests of kvstore.store.member.writes."""
