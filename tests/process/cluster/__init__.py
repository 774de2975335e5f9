"""Tests of bootstrap, membership, failover, leases and watches on real clusters."""
