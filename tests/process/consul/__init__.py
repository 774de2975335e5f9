"""Tests of Consul's API and the local agent with real processes."""
