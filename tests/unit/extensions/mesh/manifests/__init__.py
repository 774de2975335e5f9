"""Tests of kvstore.extensions.mesh.manifests."""
