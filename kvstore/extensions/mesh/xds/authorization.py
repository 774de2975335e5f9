"""Authorization for xDS clients.

A user with read permission on a service's keys receives its endpoints. Inbound configuration
reveals authorization policies, and a client's node ID is only a claim, so it is sent only to a user
that may register that instance.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvstore.api.access import AccessApi
from kvstore.errors import PERMISSION_DENIED, Code, EtcdError
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.resources import BuildResult, ResourceType
from kvstore.frontends.grpc.call import StreamWriter, report_denial
from kvstore.model.fields import ServiceName
from kvstore.model.names import SERVICES_PREFIX
from kvstore.registry.authorization import may_read
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.auth.principal import Principal

_RESTRICTED_TYPES: Final = (ResourceType.CLUSTER, ResourceType.ENDPOINTS)
"""The types that reveal instance addresses. Routes are sent to all clients, even if they name
unreadable services, so that requests to those fail cleanly."""


@dataclass(frozen=True, slots=True)
class _Reader:
    """A predicate for the services that a user may read. Equal for users with the same
    permissions."""

    permissions: UserPermissions

    def __call__(self, service: ServiceName) -> bool:
        return may_read(self.permissions, service)


class ClientAccess:
    """The permissions of one xDS client."""

    def __init__(
        self, access: AccessApi, user: Principal | None, writer: StreamWriter | None = None
    ) -> None:
        """Raises EtcdError if authentication is enabled and there is no user. Denials are reported
        to `writer`."""
        self._writer = writer
        self._access = access
        self.user = user
        self._permissions: UserPermissions | None = None
        self._cache: dict[ServiceName | str, bool] = {}
        self.reauthorize()

    def reauthorize(self) -> bool:
        """Reloads the permissions after a change to users or roles. Returns whether they changed.

        Raises EtcdError if the user or its token no longer exists. The client then keeps its
        configuration but receives no updates.
        """
        auth = self._access.state
        before = self._permissions
        self._permissions = auth.watch_permissions(self.user) if auth.enabled else None
        if self._permissions is not None and (self.user is None or not self._permissions.valid):
            raise self._permissions.error
        self._cache.clear()
        return self._permissions is not before

    def permit(self, result: BuildResult, kind: ResourceType) -> bool:
        """Returns whether the client may receive a resource."""
        if self._permissions is None:
            return True
        allows, basis = self._allows, result.basis
        if result.about is not None and not allows(result.about):
            return False
        if kind not in _RESTRICTED_TYPES:
            return True
        return all(map(allows, basis.services)) and all(map(allows, basis.namespaces))

    @property
    def reader(self) -> Callable[[ServiceName], bool] | None:
        """A predicate for the services that the client may read, or None if it may read all."""
        return None if self._permissions is None else _Reader(self._permissions)

    def check_identity(self, client: XdsClient) -> None:
        """Raises EtcdError unless the user may register the instance that the client claims to be.

        This is required for inbound configuration. The `app` label can claim another service, so
        that service is checked too.
        """
        if self._permissions is None:
            return
        for service in dict.fromkeys((client.service, client.caller.labels.get("app", ""))):
            key = SERVICES_PREFIX + f"{client.namespace}/{service}/{client.id}".encode()
            try:
                self._permissions.write(key)
            except EtcdError as error:
                name = self.user.user if self.user else "an anonymous client"
                text = (
                    "discovery: cannot send the inbound configuration of "
                    f"{client.namespace}/{service} to {name}: write permission on {key.decode()} "
                    "is required"
                )
                raise EtcdError(Code.PERMISSION_DENIED, text).with_detail(error.detail) from None

    @property
    def hidden(self) -> list[str]:
        """The services, and namespaces (with a trailing slash), that the client requested but may
        not read."""
        return sorted(
            str(each) if isinstance(each, ServiceName) else f"{each}/"
            for each, allowed in self._cache.items()
            if not allowed
        )

    def _allows(self, target: ServiceName | str) -> bool:
        allowed = self._cache.get(target)
        if allowed is None:
            assert self._permissions is not None
            if isinstance(target, ServiceName):
                allowed = may_read(self._permissions, target)
            else:
                prefix = SERVICES_PREFIX + f"{target}/".encode()
                # "0" is the character after "/"
                allowed = self._permissions.readable.covers(prefix, prefix[:-1] + b"0")
            self._cache[target] = allowed
            if not allowed and self._writer is not None:
                names = (
                    target._asdict() if isinstance(target, ServiceName) else {"namespace": target}
                )
                report_denial(self._writer, PERMISSION_DENIED, names)
        return allowed
