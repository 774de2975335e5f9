"""Reads a ZooKeeper ensemble, for `import-zookeeper` and `service import`."""
