"""Tests of kvstore.extensions.consul.catalog."""
