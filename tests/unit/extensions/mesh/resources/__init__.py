"""Tests of kvstore.extensions.mesh.resources."""
