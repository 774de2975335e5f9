"""The replicated, etcd-compatible key-value store."""
