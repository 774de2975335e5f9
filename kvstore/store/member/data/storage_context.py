"""The interfaces through which the components that manage files use `MemberRuntime`."""

from __future__ import annotations

from typing import Protocol

from kvstore.base.metrics import Metrics
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.core import MemberCore
from kvstore.store.member.data.bootstrap import OpenedMember
from kvstore.store.member.loop import MemberLoop
from kvstore.store.member.timing import Timing
from kvstore.store.member.worker import Worker


class RaftMember(Protocol):
    """A running member's identity, core and driver loop."""

    config: MemberConfig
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
