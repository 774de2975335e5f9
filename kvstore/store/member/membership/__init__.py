"""Adding, promoting and removing members, and checking that a peer belongs to the cluster."""
