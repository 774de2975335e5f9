"""Tests of kvstore.extensions.zookeeper.bridge."""
