"""Real ZooKeeper servers and applications, and raw clients of ZooKeeper's protocol."""
