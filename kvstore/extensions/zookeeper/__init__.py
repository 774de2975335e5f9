"""The ZooKeeper client protocol (--listen-zookeeper)."""
