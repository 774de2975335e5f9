"""Tests with Consul, its CLI, Vault and Nomad."""
