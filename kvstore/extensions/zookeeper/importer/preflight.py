"""Finds what an ensemble uses that will not carry over. It only reads.

ZooKeeper does not report `skipACL`, and by default disables the `conf` command, so a second session
without credentials observes the effect of the settings instead.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from kvstore.agent.importer.destination import member_reports
from kvstore.agent.importer.source import SourceError
from kvstore.cli.service_output.present import print_notes
from kvstore.client.aio import AsyncClient
from kvstore.extensions.zookeeper.flags import ZooKeeperSettings
from kvstore.extensions.zookeeper.importer.client import (
    AccessDeniedError,
    NodeMissingError,
    ZooKeeperClient,
)
from kvstore.pb import zookeeper_pb2 as pb

_READ, _ADMIN, _ALL = 1, 16, 31
_LONGEST_TIMEOUT_S: Final = 24 * 3600
_LONG_DIGEST: Final = re.compile(r"[^:]*:[A-Za-z0-9+/]{28,}=*")
"""An ID whose hash is longer than SHA-1's."""
_SINCE_3_5: Final = "/zookeeper/config"
_SKIP_ACL: Final = "ZooKeeper runs with skipACL, but kvstore would enforce this ACL; open the ACL"


def is_open(acl: Sequence[pb.Acl], perms: int = _ALL) -> bool:
    """Returns whether an ACL grants all of `perms` to every client."""
    return _granted(acl, "world") & perms == perms


def _granted(acl: Sequence[pb.Acl], *schemes: str) -> int:
    perms = 0
    for entry in acl:
        perms |= entry.perms if entry.scheme in schemes else 0
    return perms


class Preflight:
    """Compares one ensemble with the members. Must be closed."""

    def __init__(self, source: ZooKeeperClient) -> None:
        self._source = source
        self._probe = source.without_login(_LONGEST_TIMEOUT_S)
        self._can_probe = False
        self._missing_flags: dict[str, str] = {}
        """By scheme, what a member needs before a client can have an identity in it."""
        self._skips_acls: bool | None = None
        self._has_restricted_nodes = False

    async def check_settings(self, client: AsyncClient) -> None:
        """Prints warnings about the ensemble. Raises SourceError or EtcdError."""
        members = [each.flags for each in (await member_reports(client, "listen-zookeeper"))[0]]
        for flags in members:
            if "zookeeper-jaas-file" not in flags:
                self._missing_flags["sasl"] = "--zookeeper-jaas-file"
            has_tls = re.search("(?i)(https|unixs):", flags["listen-zookeeper"])
            if not (has_tls and "trusted-ca-file" in flags):
                self._missing_flags["x509"] = "--trusted-ca-file and an https:// --listen-zookeeper"
        await self._source.connect()
        try:
            await self._probe.connect()
            self._can_probe = True
        except SourceError, AccessDeniedError:  # the ensemble may require a login
            await self._probe.close()
        there_s = self._probe.granted_timeout_s
        here_s = min(
            (float(each["zookeeper-max-session-timeout"]) for each in members),
            default=ZooKeeperSettings().max_timeout_ms / 1000,
        )
        if not there_s:
            print_notes(f"warning: cannot read maxSessionTimeout; the limit here is {here_s:g}s")
        elif there_s > here_s:
            print_notes(
                f"warning: maxSessionTimeout is {there_s:g}s, but the limit here is {here_s:g}s; "
                f"start the members with --zookeeper-max-session-timeout={there_s:g}s"
            )
        with suppress(NodeMissingError, AccessDeniedError):
            for name in (await self._source.children("/zookeeper/quota"))[0]:
                print_notes(
                    f"warning: the quotas in /{name} are not copied; limit the whole store with "
                    "--quota-backend-bytes"
                )

    async def lockout(self, node: pb.Node) -> str:
        """Returns why a copy of a node would deny clients that ZooKeeper admits, or ""."""
        for entry in (each for each in node.acl if not is_open(node.acl, each.perms)):
            if entry.scheme == "digest" and _LONG_DIGEST.fullmatch(entry.id):
                return (
                    f"the digest of {entry.id.partition(':')[0]} is not SHA-1, so no client would "
                    "match it; change the ACL to SASL or a SHA-1 digest"
                )
            if flags := self._missing_flags.get(entry.scheme):
                return f"no client would match its {entry.scheme} ACL; give the members {flags}"
        if is_open(node.acl):
            return ""
        self._has_restricted_nodes = True
        if self._skips_acls is None and self._can_probe:
            self._skips_acls = await self._ignores_acl(node)
        return _SKIP_ACL if self._skips_acls else ""

    async def _ignores_acl(self, node: pb.Node) -> bool | None:
        """Returns whether a client without a login exceeds the ACL, or None if no read can tell."""
        perms = _granted(node.acl, "world", "ip", "x509")
        # The certificate may be that of a super user.
        exceeds = None if self._probe.has_certificate else True
        try:
            if not perms & _READ:
                await self._probe.data(node.path)
                return exceeds
            if not perms & _ADMIN and _granted(node.acl, "digest"):
                # ZooKeeper masks digests without ADMIN permission, but 3.4 mostly does not.
                if any(id_.endswith(":x") for *_, id_ in await self._probe.acl(node.path)):
                    return False
                return exceeds if await self._probe.stat(_SINCE_3_5) else None
        except AccessDeniedError:
            return False
        except NodeMissingError:
            pass
        return None

    async def aclose(self) -> None:
        """Closes the second session, and warns if `skipACL` matters but is unknown."""
        await self._probe.close()
        if self._has_restricted_nodes and self._skips_acls is None:
            print_notes(
                "warning: cannot tell whether ZooKeeper runs with skipACL; if it does, check that "
                "clients satisfy the ACLs, which kvstore always enforces"
            )
