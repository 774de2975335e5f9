"""Parses manifests and stored resources, and computes what applying a manifest changes."""
