"""Tests of kvstore.client.transport."""
