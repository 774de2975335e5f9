"""Tests of kvstore.extensions.consul.local_agent."""
