"""Tests of kvstore.extensions.mesh.policy."""
