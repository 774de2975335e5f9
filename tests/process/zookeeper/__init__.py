"""Tests of the ZooKeeper port of real members."""
