"""kvstore: a Raft-replicated, etcd-compatible key-value store with service discovery and a mesh."""

__version__ = "2.0.0"
