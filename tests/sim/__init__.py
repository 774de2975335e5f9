"""Deterministic simulator: runs a cluster in one process with virtual disks, network, clocks and
clients, all driven by one seed."""

from tests.support import builds

# The simulator observes members by patching their methods, which compiled classes do not allow. It
# therefore loads `store.member` from source and uses the compiled build only for the lower
# layers: Raft, the state machine, the WAL and watches.
builds.keep_source("kvstore.store.member")
# If compiled, these would reject the member's source classes and the simulator's network.
builds.keep_source("kvstore.store.peers")
builds.keep_source("kvstore.registry")
builds.keep_source("kvstore.api")
builds.keep_source("kvstore.extensions.zookeeper")
