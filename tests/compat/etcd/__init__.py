"""Tests with etcd, etcdctl, etcd's clients and the applications that use them."""
