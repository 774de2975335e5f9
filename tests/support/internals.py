"""Access to the private components of a member, for tests that inspect or disturb them."""

from __future__ import annotations

from kvstore.store.member.member import Member
from kvstore.store.member.runtime import MemberRuntime


def runtime_of(node: Member) -> MemberRuntime:
    """Returns the components of a node. Raises AttributeError if it has not opened its files."""
    return node._runtime


def report_free_space(node: Member, size_bytes: int) -> None:
    """Makes the disks of one member report this much free space from now on."""
    runtime_of(node).opened.files.disk.free_bytes = lambda _path: size_bytes
