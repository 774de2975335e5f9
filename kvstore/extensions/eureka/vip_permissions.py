"""Keeps an instance from taking another service's traffic through its VIP addresses.

Java clients select instances by VIP address, not by application. A VIP address that names another
service is therefore listed only if every user that may write the instance may also register
instances of that service. The lists enforce this, because any API can write an instance.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from kvstore.extensions.eureka.model import service_of, vips_of, without_vips
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.instances import Instance
from kvstore.model.names import SERVICES_PREFIX, instance_key, service_prefix
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal
from kvstore.store.statemachine.namespaces import end_of

if TYPE_CHECKING:
    from kvstore.api.registry import RegistryApi
    from kvstore.store.statemachine.auth.permissions import KeyRanges
    from kvstore.store.statemachine.auth.state import AuthState

_LOG = logging.getLogger(__name__)
_PREFIX = SERVICES_PREFIX + f"{DEFAULT_NAMESPACE}/".encode()


def claimed_services(instance: Instance) -> set[str]:
    """Returns the other services that an instance's VIP addresses could name."""
    return {service_of(vip) for _, vip in vips_of(instance)} - {instance.service}


class VipPermissions:
    """Applies one state of the users and roles."""

    def __init__(self, registry: RegistryApi, auth: AuthState) -> None:
        self._registry = registry
        self.auth = auth
        self._granted = {
            each.key.removeprefix(_PREFIX).partition(b"/")[0]
            for role in auth.roles.values()
            for each in role.permissions
            if each.key.startswith(_PREFIX)
        }
        """The services that a permission names. They are protected even without instances."""
        self._writers: dict[ServiceName, list[tuple[str, KeyRanges]]] = {}
        self._logged: dict[ServiceName, set[str]] = {}
        """For each service, the other services for which a denial has been logged."""

    def permitted(self, instance: Instance) -> Instance:
        """Returns an instance without the VIP addresses that it may not have."""
        if not self.auth.enabled:
            return instance
        denied = {each for each in claimed_services(instance) if self._denies(instance, each)}
        return without_vips(instance, denied) if denied else instance

    def forget(self, service: ServiceName) -> None:
        """Discards what is known about a service that has no instances left."""
        self._writers.pop(service, None)
        self._logged.pop(service, None)

    def _denies(self, instance: Instance, claimed: str) -> bool:
        service = ServiceName(DEFAULT_NAMESPACE, claimed)
        if service not in self._registry.services and claimed.encode() not in self._granted:
            return False
        key, prefix = instance_key(instance.name), service_prefix(service)
        for user, writable in self._writers_of(instance.name.of):
            if writable.covers(key, b"") and not writable.covers(prefix, end_of(prefix)):
                self._log_once(instance.name.of, claimed, user, prefix)
                return True
        return False

    def _writers_of(self, service: ServiceName) -> list[tuple[str, KeyRanges]]:
        """Returns the restricted users that may write some instance of a service."""
        if service not in self._writers:
            prefix = service_prefix(service)
            self._writers[service] = [
                (user, permissions.writable)
                for user in self.auth.users
                if (permissions := self.auth.permissions(Principal(AuthMethod.CERTIFICATE, user)))
                and permissions.writable.overlaps(prefix, end_of(prefix))
            ]
        return self._writers[service]

    def _log_once(self, service: ServiceName, claimed: str, user: str, prefix: bytes) -> None:
        logged = self._logged.setdefault(service, set())
        if claimed not in logged:
            logged.add(claimed)
            _LOG.warning(
                "ignoring a VIP address of service %s, because it names service %s, which user %r "
                "may not register; change the address, or grant that user write permission on the "
                "prefix %s",
                service.service,
                claimed,
                user,
                prefix.decode(),
            )
