"""Tests of the API gateway with a real Envoy."""
