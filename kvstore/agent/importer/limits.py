"""Limits of the importer. Times are in seconds."""

from __future__ import annotations

from typing import Final

REQUEST_TIMEOUT_S: Final = 30.0
"""Timeout for requests to the source registry."""
WAIT_S: Final = 60
"""The longest interval between reads of Consul or ZooKeeper."""
DELTA_INTERVAL_S: Final = 10.0
"""Polling interval for Eureka deltas. Eureka's responses can be up to 30 s old anyway."""
MISSING_S: Final = 90.0
"""How long to retain an instance that is missing from Eureka but was not deleted, as after a server
restart."""
BACKOFF_MIN_S: Final = 1.0
BACKOFF_MAX_S: Final = 30.0
"""Maximum delay of the exponential backoff while a registry is unavailable."""
ROUND_DELAY_MIN_S: Final = 0.2
"""Minimum delay between full reads."""
ROUND_DELAY_MAX_S: Final = 2.0
"""Maximum delay between full reads, because revocations and failed checks wait for the next."""
ROUND_DELAY_FACTOR: Final = 5
"""Multiple of a round's duration to wait before the next, which limits the load on the source."""
ACL_SLICE_S: Final = 1.0
"""How long to copy ACLs before reading the source's lists again, if reading them is fast."""
MEMBER_TIMEOUT_S: Final = 3.0
"""Timeout for reading one member's flags."""
MAX_CONCURRENCY: Final = 8
"""Maximum number of concurrent source requests, and of concurrent local writes."""
ATTEMPTS: Final = 3
"""Number of attempts for a change that conflicts with concurrent writes."""
ZOOKEEPER_CONNECT_S: Final = 10.0
"""Timeout for opening a ZooKeeper session."""
ZOOKEEPER_PIPELINE: Final = 32
"""Maximum number of ZooKeeper requests in flight."""
TREE_BATCH_NODES: Final = 128
"""Maximum number of ZooKeeper nodes per write."""
TREE_BATCH_BYTES: Final = 256 * 1024
"""Maximum size of a write with more than one ZooKeeper node."""
TREE_NODE_BYTES: Final = 1280 * 1024
"""Size above which a ZooKeeper node is not sent, if the member does not report its own limit."""
