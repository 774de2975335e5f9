"""The TCP transport between members, for Raft messages, peer RPCs and snapshots."""
