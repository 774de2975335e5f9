"""Tests of kvstore.extensions.consul.sessions."""
