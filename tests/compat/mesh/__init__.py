"""Tests of the service mesh with real Envoys and proxyless gRPC clients."""
