"""Tests of kvstore.extensions.consul.acl."""
