"""Tests of kvstore.store.member.replication."""
