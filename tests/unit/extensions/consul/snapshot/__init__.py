"""Tests of kvstore.extensions.consul.snapshot."""
