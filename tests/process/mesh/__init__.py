"""Tests of the mesh's control plane and the gateway's quotas on real members."""
