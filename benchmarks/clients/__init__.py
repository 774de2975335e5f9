"""Compares the Python clients of kvstore with `etcd3` and `aetcd` on the same server."""
