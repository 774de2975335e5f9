"""ZooKeeper's tree of nodes, stored as keys under a prefix and changed by the ZNODES command."""
