"""Collects the listeners of all Gateways, including those added by ListenerSets.

Each listener is translated into its own Istio Gateway so that routes can attach to it individually.
Its name contains slashes (`shop/web/http`), so it cannot collide with a user's resource.

Listeners on one port are distinguished by hostname. In a conflict, the Gateway's own listener wins,
then that of the oldest ListenerSet.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.extensions.mesh.gateway_api.conditions import (
    ACCEPTED,
    CONFLICTED,
    RESOLVED,
    ResourceCondition,
)
from kvstore.extensions.mesh.gateway_api.grants import Grants
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    Grantee,
    KubernetesGateway,
    Listener,
    ListenerSet,
    Namespace,
    Namespaces,
)
from kvstore.extensions.mesh.names import ResourceName
from kvstore.extensions.mesh.resources.common_types import Protocol
from kvstore.extensions.mesh.resources.gateway import Gateway, GatewayHost, Server
from kvstore.extensions.mesh.resources.model import (
    AnyResource,
    Kind,
    MeshResource,
    group_by_key,
    of_kind,
)

_ADVICE: Final = {"HBONE": "each instance has a sidecar and needs no waypoint; omit this Gateway"}


class Unresolved(NamedTuple):
    """A listener's reference to a certificate or CA bundle that cannot be used."""

    reason: str
    text: str
    is_ca: bool


class BoundListener(NamedTuple):
    """A listener together with its Gateway and owner."""

    listener: Listener
    gateway: MeshResource[KubernetesGateway]
    owner: AnyResource
    """The resource that defines it: the Gateway or a ListenerSet."""
    is_served: bool = True
    """Whether it is sent to gateways."""
    unresolved: tuple[Unresolved, ...] = ()

    @property
    def name(self) -> ResourceName:
        """The name of the Istio Gateway that it is translated into."""
        between = [] if self.owner is self.gateway else [str(self.owner.name)]
        parts = (self.gateway.name.name, *between, self.listener.name)
        return ResourceName(self.gateway.name.namespace, "/".join(parts))

    def as_gateway(self) -> MeshResource[Gateway]:
        """Translates the listener into an Istio Gateway."""
        found = self.listener
        server = Server(
            found.port,
            found.protocol,
            found.name,
            (GatewayHost(found.hostname or "*"),),
            tls=found.tls,
        )
        return MeshResource(
            Kind.KUBERNETES_GATEWAY,
            self.name,
            Gateway((server,), self.gateway.spec.selector),
            self.gateway.written,
            self.gateway.created,
            parts=(self.gateway,) if self.owner is self.gateway else (self.gateway, self.owner),
        )


_KIND_NAMES: Final = {Kind.KUBERNETES_GATEWAY: "Gateway", Kind.LISTENER_SET: "ListenerSet"}


class ListenerIndex:
    """An index of all listeners."""

    def __init__(self, resources: Sequence[AnyResource], grants: Grants) -> None:
        self._grants = grants
        self.conditions: list[ResourceCondition] = []
        self.all: list[BoundListener] = []
        self._labels = {it.name.name: it.spec.labels for it in of_kind(resources, Namespace)}
        sets = of_kind(resources, ListenerSet)
        for gateway in of_kind(resources, KubernetesGateway):
            owners: list[MeshResource[KubernetesGateway] | MeshResource[ListenerSet]] = [gateway]
            owners += (each for each in sets if self._belongs(each, gateway))
            seen: list[Listener] = []
            for owner in owners:
                for listener in _listeners_of(owner, gateway):
                    self.all.append(self._validate(BoundListener(listener, gateway, owner), seen))
        self._by_gateway = group_by_key((each.gateway.name, each) for each in self.all)
        self._by_owner = group_by_key(
            ((_KIND_NAMES[each.owner.kind], each.owner.name), each) for each in self.all
        )
        self._record_orphans(sets)

    def of(self, kind: str, name: ResourceName) -> list[BoundListener]:
        """Returns the listeners of a Gateway or a ListenerSet."""
        return self._by_owner.get((kind, name), [])

    def admits(self, allowed: Namespaces, child: AnyResource, owner: AnyResource) -> bool:
        """Whether `allowedRoutes` or `allowedListeners` of `owner` admits the child."""
        namespace = child.name.namespace
        return allowed.includes(namespace, owner.name.namespace, self._labels.get(namespace))

    def siblings(self, bound: BoundListener) -> Iterator[Listener]:
        """Yields the Gateway's other HTTP listeners on the same port."""
        expected = (Protocol.HTTP, bound.listener.port)
        for each in self._by_gateway[bound.gateway.name]:
            found = each.listener
            if each is not bound and each.is_served and (found.protocol, found.port) == expected:
                yield found

    # ---- validation ----------------------------------------------------------------------------

    def _belongs(
        self, each: MeshResource[ListenerSet], gateway: MeshResource[KubernetesGateway]
    ) -> bool:
        parent = each.spec.parent
        if (parent.namespace, parent.name) != gateway.name:
            return False
        allowed = self.admits(gateway.spec.allowed_listeners, each, gateway)
        if allowed:
            self._record(each, ACCEPTED, is_true=True, reason="Accepted")
        else:
            text = f"allowedListeners of Gateway {gateway.name} does not allow this namespace"
            self._record(each, ACCEPTED, is_true=False, reason="NotAllowed", text=text)
        return allowed

    def _record_orphans(self, sets: Iterable[MeshResource[ListenerSet]]) -> None:
        known = {each.key for each in self.conditions}
        for each in sets:
            if each.key not in known:
                text = (
                    f"Gateway {each.spec.parent.namespace}/{each.spec.parent.name} does not exist"
                )
                self._record(each, ACCEPTED, is_true=False, reason="ParentNotAccepted", text=text)

    def _validate(self, bound: BoundListener, seen: list[Listener]) -> BoundListener:
        """Validates a listener, records its conditions, and adds it to `seen` unless it
        conflicts."""
        listener, about = bound.listener, f"listener {bound.listener.name}"
        if listener.unsupported_protocol:
            text = f"unsupported protocol {listener.unsupported_protocol:.60}: "
            text += _ADVICE.get(listener.unsupported_protocol, "use HTTP, HTTPS, TLS, TCP or UDP")
            self._record(bound.owner, ACCEPTED, False, "UnsupportedProtocol", text, about)
            return bound._replace(is_served=False)
        reason, text = _conflict(listener, seen)
        if reason:
            self._record(bound.owner, CONFLICTED, True, reason, text, about)
        else:
            seen.append(listener)
        unresolved = tuple(self._unresolved(bound))
        for each in unresolved:
            self._record(bound.owner, RESOLVED, False, each.reason, each.text, about)
        if listener.invalid_kinds:
            text = f"this listener cannot carry {', '.join(listener.invalid_kinds):.200}: "
            text += "remove it from allowedRoutes.kinds"
            self._record(bound.owner, RESOLVED, False, "InvalidRouteKinds", text, about)
        return bound._replace(is_served=not (reason or unresolved), unresolved=unresolved)

    def _unresolved(self, bound: BoundListener) -> Iterator[Unresolved]:
        for each, is_ca in bound.listener.references():
            source = bound.gateway if is_ca else bound.owner
            grantee = Grantee(GROUP, _KIND_NAMES[source.kind], source.name.namespace)
            if not self._grants.allow(grantee, each):
                text = f"no ReferenceGrant permits the use of {each}, so connections are closed"
                yield Unresolved("RefNotPermitted", text, is_ca)
            elif is_ca and (error := each.kind_error("ConfigMap", "Secret")):
                yield Unresolved("InvalidCACertificateKind", error, is_ca)
            elif not is_ca and (error := each.kind_error("Secret")):
                yield Unresolved("InvalidCertificateRef", error, is_ca)

    def _record(
        self,
        resource: AnyResource,
        type_: str,
        is_true: bool,
        reason: str,
        text: str = "",
        about: str = "",
    ) -> None:
        self.conditions.append(ResourceCondition(resource.key, about, type_, is_true, reason, text))


def _listeners_of(
    owner: MeshResource[KubernetesGateway] | MeshResource[ListenerSet],
    gateway: MeshResource[KubernetesGateway],
) -> Iterable[Listener]:
    """Returns the owner's listeners. A ListenerSet inherits the Gateway's client validation."""
    if owner is gateway:
        return owner.spec.listeners
    default, by_port = gateway.spec.validation, gateway.spec.validation_by_port
    return (by_port.get(each.port, default).applied_to(each) for each in owner.spec.listeners)


def _conflict(listener: Listener, seen: Iterable[Listener]) -> tuple[str, str]:
    """Returns the reason and message of a conflict with an earlier listener, or empty strings."""
    for other in seen:
        both = (other.protocol, listener.protocol)
        if other.port != listener.port or both.count(Protocol.UDP) == 1:
            continue
        if (
            Protocol.TCP in both
            or Protocol.UDP in both
            or both[0].is_encrypted is not both[1].is_encrypted
        ):
            return "ProtocolConflict", f"port {other.port} already uses {other.protocol}"
        if other.hostname == listener.hostname:
            host = listener.hostname or "all hosts"
            return (
                "HostnameConflict",
                f"another listener on port {other.port} already serves {host}",
            )
    return "", ""
