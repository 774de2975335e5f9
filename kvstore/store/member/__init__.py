"""A running cluster member: Raft, the state machine and storage, wired together."""
