"""Tests of kvstore.base.network."""
