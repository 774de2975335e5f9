"""Tests of kvstore.store.member.clients."""
