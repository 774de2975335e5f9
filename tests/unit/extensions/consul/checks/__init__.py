"""Tests of kvstore.extensions.consul.checks."""
