"""Tests of kvstore.base.parsing."""
