"""Sends the same operations to a real ZooKeeper and to kvstore, and compares what comes back.

The client is a raw one that shares no code with the server. Scripted scenarios cover the built-in
nodes, handshakes, authentication, session expiry, and container and TTL nodes. Seeded random rounds
then send the operations from three sessions, alone and in pipelined bursts, with reconnects and
closed sessions in between. With `--members 3`, the sessions use different members and move when
they reconnect.

The test compares results, errors, `Stat` fields, and watch events with their position among the
responses. Zxids are compared by the write that they belong to, and timestamps must be recent and
stable. Where ZooKeeper's order is that of a hash table (lists of children, and the events of a
session's end), both sides are sorted. No request is pipelined behind a `setACL`, because
ZooKeeper's result then depends on timing.

The command prints the number of operations by kind and result. For each scenario or round that
differs, it prints the first difference and the lines before it, and exits with status 1. It can
also compare two ZooKeepers.
"""
