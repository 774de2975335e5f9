"""Tests of kvstore.extensions.consul.http."""
