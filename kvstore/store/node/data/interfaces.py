"""The interfaces through which the components that manage files use `MemberRuntime`."""

from __future__ import annotations

from typing import Protocol

from kvstore.base.metrics import Metrics
from kvstore.store.node.config import NodeConfig
from kvstore.store.node.data.bootstrap import OpenedMember
from kvstore.store.node.loop import MemberLoop
from kvstore.store.node.member import MemberCore
from kvstore.store.node.threads import Worker
from kvstore.store.node.timing import Timing


class RaftMember(Protocol):
    """A running member's identity, core and driver loop."""

    config: NodeConfig
    cluster_id: int
    member_id: int
    timing: Timing
    core: MemberCore
    loop: MemberLoop


class StorageContext(RaftMember, Protocol):
    """A running member with its open files and the thread that copies them."""

    metrics: Metrics
    opened: OpenedMember
    copies: Worker
