"""Tests of kvstore.store.member.membership."""
