"""kvstore: a Raft-replicated, etcd-compatible key-value store with service discovery and a mesh."""

import sys

from kvstore.moved import AliasFinder

__version__ = "2.0.0"

sys.meta_path.insert(0, AliasFinder())
