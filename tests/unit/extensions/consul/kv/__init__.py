"""Tests of kvstore.extensions.consul.kv."""
