"""Decides what the registry bridge may do while authentication is enabled. Performs no I/O.

A node does not record who wrote it, so the bridge has only the permissions that all users of the
tree have in common.
"""

from __future__ import annotations

from typing import Final

from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.model.names import SERVICES_PREFIX, instance_key, service_prefix
from kvstore.registry.authorization import may_read
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal
from kvstore.store.statemachine.auth.state import AuthState

type Ranges = tuple[tuple[bytes, bytes], ...]

_INSTANCES_START: Final = SERVICES_PREFIX + f"{DEFAULT_NAMESPACE}/".encode()
_INSTANCES_END: Final = _INSTANCES_START[:-1] + b"0"
"""The keys of the instances that nodes can become."""


class BridgeAccess:
    """The users that can read or write any key of the tree. Administrators are omitted."""

    def __init__(self, prefix: bytes, revision: int) -> None:
        self.changed_revision = revision
        """A revision of the store after which users and roles have not changed."""
        self._prefix = prefix
        self._enabled = False
        self._auth: AuthState | None = None
        self._readers: dict[str, UserPermissions] = {}
        self._writers: dict[str, UserPermissions] = {}

    def update(self, auth: AuthState) -> bool:
        """Applies the current state. Returns whether any decision may have changed."""
        if auth is self._auth:
            return False
        self._auth = auth
        before = self._enabled, self._readers, self._writers
        self._enabled, self._readers, self._writers = auth.enabled, {}, {}
        end = self._prefix[:-1] + b"0"  # The prefix ends in "/", and "0" is the next byte.
        for user in auth.users if auth.enabled else ():
            permissions = auth.permissions(Principal(AuthMethod.CERTIFICATE, user))
            if permissions is not None:
                if permissions.in_tree.readable.within(self._prefix, end):
                    self._readers[user] = permissions
                if permissions.in_tree.writable.within(self._prefix, end):
                    self._writers[user] = permissions
        return (self._enabled, self._readers, self._writers) != before

    def is_writer(self, user: str) -> bool:
        """Returns whether a user can write nodes, even as an administrator."""
        auth = self._auth
        return auth is not None and (
            not auth.enabled or auth.is_admin(user) or user in self._writers
        )

    def restricted_writers(self) -> dict[str, Ranges]:
        """Returns the users that can write nodes but may not register every instance, each with the
        keys of the instances that it may register."""
        return {
            user: tuple(
                (start, end or _INSTANCES_END)
                for start, end in each.writable.within(_INSTANCES_START, _INSTANCES_END)
            )
            for user, each in self._writers.items()
            if not each.writable.covers(_INSTANCES_START, _INSTANCES_END)
        }

    def denied_writer(self, name: InstanceName) -> str | None:
        """Returns a user that can write nodes but may not register this instance."""
        key = instance_key(name)
        writers = self._writers.items()
        return next((user for user, each in writers if not each.writable.covers(key, b"")), None)

    def outsiders(self, service: ServiceName) -> list[str]:
        """Returns the users that can write nodes but not this service, if it may be published."""
        start = service_prefix(service)
        end = start[:-1] + b"0"
        writers = self._writers.items()
        users = [user for user, each in writers if not each.writable.covers(start, end)]
        return users if users and self.denied_reader(service) is None else []

    def denied_reader(self, service: ServiceName) -> str | None:
        """Returns a user that can read nodes but may not read this service."""
        readers = self._readers.items()
        return next((user for user, each in readers if not may_read(each, service)), None)
