"""Tests of kvstore.extensions.mesh.envoy."""
