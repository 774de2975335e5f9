"""Tests of kvstore.store.member.leases."""
