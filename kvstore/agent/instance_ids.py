"""Prevents agents on one host from using the same derived instance ID.

An ID is derived from the service, host name and port, so that a restarted agent replaces its own
registration. Two versions in separate network namespaces derive the same ID. The registry cannot
distinguish that from a restart, since a killed agent's registration looks alive until its TTL
expires. Each agent therefore holds a lock on its ID, which the kernel releases however the agent
exits.

The lock is an abstract Unix socket, so collisions are detected only on Linux.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import socket
import sys
from collections.abc import Iterable

from kvstore.agent import limits
from kvstore.agent.config import ServiceConfig, suffixed_id
from kvstore.agent.exits import AgentExit, StartError
from kvstore.base.parsing.go_values import json_object
from kvstore.client.aio import AsyncClient
from kvstore.client.errors import KvError
from kvstore.model.fields import InstanceName
from kvstore.model.names import instance_key

_LOG = logging.getLogger(__name__)


class IdLock:
    """The lock on one instance's ID."""

    def __init__(self) -> None:
        self._sockets: list[socket.socket] = []

    async def acquire(self, config: ServiceConfig, client: AsyncClient) -> str:
        """Locks and returns the ID to register. An explicit ID never changes. Raises StartError."""
        if not config.is_id_derived or sys.platform != "linux":
            return config.id
        cluster_id, previous = await _registrations(config, client)
        # Agents may spell a cluster's endpoints differently, or start while it is unreachable.
        clusters = [",".join(sorted(client.endpoints)), *([str(cluster_id)] if cluster_id else [])]
        # After a crash the agent resumes its registration, even if a shorter ID is free by now.
        for id_ in sorted(_candidates(config), key=lambda each: each not in previous):
            if self._lock(f"{each} {config.namespace}/{config.service}/{id_}" for each in clusters):
                if id_ != config.id:
                    _LOG.warning(
                        "using the instance ID %s, because another agent on this host %s %s; "
                        "set --id to choose one",
                        id_,
                        "had" if id_ in previous else "has",
                        config.id,
                    )
                return id_
        raise StartError(
            AgentExit.FAILED,
            f"cannot derive an instance ID: other agents on this host have {config.id} and "
            "all its variants; set --id",
        )

    def release(self) -> None:
        """Releases the ID for other agents."""
        while self._sockets:
            self._sockets.pop().close()

    def _lock(self, names: Iterable[str]) -> bool:
        """Acquires all of these locks or none. Returns False if another process holds one."""
        try:
            for name in names:
                self._sockets.append(socket.socket(socket.AF_UNIX))
                digest = hashlib.blake2b(name.encode(), digest_size=16).hexdigest()
                self._sockets[-1].bind(f"\0kvstore-instance-{digest}")
        except OSError as error:
            self.release()
            if error.errno == errno.EADDRINUSE:
                return False
            _LOG.warning("cannot check whether another agent has the same instance ID: %s", error)
        return True


def _candidates(config: ServiceConfig) -> list[str]:
    """Returns the derived ID, then its variants with the version or a number."""
    stem = suffixed_id(config.id, config.version) if config.version else config.id
    numbered = (suffixed_id(stem, str(each)) for each in range(2, limits.ID_NUMBER_MAX + 1))
    return list(dict.fromkeys((config.id, stem, *numbered)))


async def _registrations(config: ServiceConfig, client: AsyncClient) -> tuple[int, set[str]]:
    """Returns the cluster's ID and the IDs under which this address and version are registered.

    The application must start even without a cluster, so errors yield 0 and an empty set.
    """
    prefix = instance_key(InstanceName(config.namespace, config.service, config.id))
    try:
        result = await client.get_prefix(prefix, serializable=True, timeout=limits.ID_LOOKUP_S)
    except KvError as error:
        _LOG.debug("cannot look up earlier registrations of %s: %s", config.id, error)
        return 0, set()
    own = {each.key.rpartition(b"/")[2] for each in result if _is_same_workload(each.value, config)}
    return result.header.cluster_id, {each.decode(errors="replace") for each in own}


def _is_same_workload(value: bytes, config: ServiceConfig) -> bool:
    stored = json_object(value)
    return (stored.get("address"), stored.get("version", "")) == (config.address, config.version)
