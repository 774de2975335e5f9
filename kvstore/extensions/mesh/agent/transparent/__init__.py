"""Transparent interception, which redirects all of an application's connections to its sidecar."""
