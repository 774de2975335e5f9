"""Tests with ZooKeeper and its clients."""
